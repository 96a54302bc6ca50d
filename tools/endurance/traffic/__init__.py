"""A web application on three servers under open-loop load: `python -m tools.endurance.traffic`."""
