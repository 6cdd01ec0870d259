"""The global transactions of an order, one module each.

`submit` creates the order. In the flows that change it, the branch `order` runs first and the
others after it. Its mark on the order's row excludes all other flows of the order, so two flows
cannot wait for each other.
"""
