/** Propagates transactions in Feign calls. */
package trypact.feign;
