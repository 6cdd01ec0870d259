package payment;

/** The payload of all four actions. */
record Order(String item, long cents) {}
