"""A nightly grid that runs every `copycat` subcommand, as a real process, in ordinary situations."""
