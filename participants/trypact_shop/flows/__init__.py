"""The global transactions that change a submitted order, one module each.

The branch `order` runs first and the others after it. Its mark on the order's row excludes all
other flows of the order, so two flows cannot wait for each other.
"""
