/** Propagates transactions in the calls of Feign. */
package trypact.feign;
