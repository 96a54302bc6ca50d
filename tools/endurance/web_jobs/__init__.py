"""Jobs in web workers, under reloads, kills and database restarts: `python -m tools.endurance.web_jobs --help`."""
