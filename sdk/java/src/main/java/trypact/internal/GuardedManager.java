package trypact.internal;

/**
 * Marks the proxy of a Spring transaction manager. It is public, because a proxy in another class
 * loader could not implement it otherwise.
 */
public interface GuardedManager {}
