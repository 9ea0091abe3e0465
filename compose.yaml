# The databases for `python3 runtests.py --database postgresql|mysql`, as the tests expect them.
# They have no passwords, so they listen on this machine only. Their data is kept in memory.
name: django-nobroker-tests

services:
  postgresql:
    image: postgres:17
    # Some tests use two-phase commit.
    command: ["postgres", "-c", "max_prepared_transactions=10"]
    environment:
      POSTGRES_HOST_AUTH_METHOD: trust
    ports: ["127.0.0.1:${POSTGRES_PORT:-5432}:5432"]
    tmpfs: [/var/lib/postgresql/data]
    healthcheck:
      test: ["CMD", "pg_isready", "--host", "127.0.0.1", "--username", "postgres"]
      interval: 2s
      retries: 60

  mariadb:
    image: mariadb:11.4
    environment:
      MARIADB_ALLOW_EMPTY_ROOT_PASSWORD: "1"
    ports: ["127.0.0.1:${MYSQL_PORT:-3306}:3306"]
    tmpfs: [/var/lib/mysql]
    healthcheck:
      test: ["CMD", "healthcheck.sh", "--connect", "--innodb_initialized"]
      interval: 2s
      retries: 60

  # Only the benchmarks use these: `docker compose --profile benchmarks up --wait`.
  rabbitmq:
    image: rabbitmq:3.13
    profiles: [benchmarks]
    ports: ["127.0.0.1:${RABBITMQ_PORT:-5672}:5672"]
    healthcheck:
      test: ["CMD", "bash", "-c", "</dev/tcp/127.0.0.1/5672"]
      interval: 2s
      retries: 60

  redis:
    image: redis:7
    profiles: [benchmarks]
    command: ["redis-server", "--save", ""]
    ports: ["127.0.0.1:${REDIS_PORT:-6379}:6379"]
