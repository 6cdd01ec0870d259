/** Code that the library's packages share. It is not an API, and may change in any version. */
package trypact.internal;
