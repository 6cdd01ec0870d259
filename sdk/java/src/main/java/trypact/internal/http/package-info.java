/**
 * Follows redirects and watches response bodies, for the Feign and Spring adapters. It is not an
 * API.
 */
package trypact.internal.http;
