/** Adapts the library to Spring: its transactions, its web framework and its HTTP clients. */
package trypact.spring;
