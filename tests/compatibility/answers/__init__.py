"""The fronts of the test same-answers, and the comparison of their answers."""
