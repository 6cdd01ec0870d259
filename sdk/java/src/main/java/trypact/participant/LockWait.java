package trypact.participant;

/** The limit for the lock waits of a call, which {@code trypact_enter} applies. */
enum LockWait {
  LONG("long"),
  SHORT("short");

  final String wireName;

  LockWait(String wireName) {
    this.wireName = wireName;
  }
}
