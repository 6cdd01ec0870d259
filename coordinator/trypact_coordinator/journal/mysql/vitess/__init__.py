"""All differences of the MySQL journal on Vitess.

The URL names an unsharded keyspace. Vitess's workflow MoveTables can move the tables with an xid to
a keyspace that is sharded by it, and leaves routing rules, so the queries name no keyspace.

Vitess commits the shards of a transaction one by one, in the order of their first statements, and
stops at the first failure. Each commit begins with the lease, which has these consequences:

* Nothing is committed after the lease's own commit has failed.
* The lease is unlocked while the other shards have yet to commit. So each batch also writes a mark
  on every shard, and a takeover waits for the locks on these marks. Two-phase commit would not
  replace that, because its first shard also commits first.
* A batch can be stored in part. Its retry recognises the stored records, as after a lost reply. The
  tables share the key `xid`, so each record is atomic. Only an audit entry needs two-phase commit.
"""
