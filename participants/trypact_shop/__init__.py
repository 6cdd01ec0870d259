"""A small e-commerce back end on trypact: orders, stock, coupons, balances, points, messages.

    contracts/      the actions of each service, with their payloads
    flows/          the global transactions, one module each
    runtime/        the infrastructure of all services
    order/ ...      the services, each a process with its own database
    demo/, cli/     the programs that start the services and call them
    v1/             generated gRPC stubs

In a service, `tables` has the schema, `actions` the handlers, and `queries` the read API.
"""
