/**
 * Code that the client and the participant share. This package and its subpackages are not an API,
 * and may change in any version.
 */
package trypact.internal;
