"""Seeded simulations: random settings and faults, fixed schedules, scripts, and the shrinking of failures."""
