"""The names under which the log of orders records the cause of a change.

Besides these, an actor is a user with a role, such as "seller 21", or a name from `access.py`,
such as "warehouse".
"""

# The buyer of the order. The log adds the user id.
BUYER = "buyer"
# A timer, or a job of the order service.
SYSTEM = "system"
