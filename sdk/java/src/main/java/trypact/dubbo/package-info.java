/**
 * Propagates transactions through the calls of Apache Dubbo, and joins them in its services. Dubbo
 * finds these classes by itself, through the files in META-INF/dubbo.
 */
package trypact.dubbo;
