"""A cluster whose writing node is killed under load. The tests start their own servers.

    python3 runtests.py --database mysql --parallel 1 tests.concurrency.clusters.galera
    python3 runtests.py --database postgresql --parallel 1 tests.concurrency.clusters.standby
    python3 runtests.py --database postgresql --parallel 1 tests.concurrency.clusters.citus
    python3 runtests.py --database postgresql --parallel 1 tests.concurrency.clusters.crashes

The first needs Debian's mariadb-server, galera-4, rsync and haproxy, and the others PostgreSQL's
server programs. The third needs CITUS_BIN, the directory of those programs in an installation that
has Citus. `--database` installs the driver. The first three print their pauses. CLUSTER_PORT is the
first of 20 ports to use instead of free ones, and CLUSTER_JOBS the load between two faults. The
last crashes a single server CLUSTER_CRASHES times.
"""
