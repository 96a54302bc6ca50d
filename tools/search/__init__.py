"""Every order of a few mishaps: tried one by one, on clusters whose steps are numbered."""
