/**
 * Calls the fence's routines and classifies database errors, for the participant and the Spring
 * adapter. It is not an API.
 */
package trypact.internal.jdbc;
