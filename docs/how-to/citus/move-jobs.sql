-- Moves the job tables into a distributed schema. Run it after add-tables.sql.
CREATE SCHEMA IF NOT EXISTS jobs;
DO $$
DECLARE
    job_table text;
BEGIN
    FOR job_table IN
        SELECT relname FROM pg_class JOIN pg_dist_partition ON oid = logicalrelid
        WHERE relnamespace = 'public'::regnamespace AND starts_with(relname, 'nobroker_')
    LOOP
        EXECUTE format('ALTER TABLE public.%I SET SCHEMA jobs', job_table);
    END LOOP;
    EXECUTE format('ALTER DATABASE %I SET search_path = public, jobs', current_database());
    EXECUTE format('ALTER DATABASE %I SET citus.propagate_set_commands = local', current_database());
END $$;
SELECT citus_schema_distribute('jobs');
