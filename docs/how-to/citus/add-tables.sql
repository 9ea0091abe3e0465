-- Registers the remaining tables of `public` with Citus. Run it on the coordinator as a superuser.
DO $$
DECLARE
    plain_table regclass;
BEGIN
    -- Citus restarts the IDs of a table that it registers, so save and restore them.
    CREATE TEMPORARY TABLE last_ids ON COMMIT DROP AS
    SELECT attrelid::regclass::text AS table_name, attname,
        pg_sequence_last_value(pg_get_serial_sequence(attrelid::regclass::text, attname)) AS id
    FROM pg_attribute JOIN pg_class ON oid = attrelid
    WHERE attidentity <> '' AND NOT attisdropped AND NOT relation_is_a_known_shard(oid)
        AND oid NOT IN (SELECT logicalrelid FROM pg_dist_partition);
    LOOP
        SELECT oid INTO plain_table FROM pg_class
        WHERE relnamespace = 'public'::regnamespace AND relkind IN ('r', 'p')
            AND NOT relispartition AND NOT relation_is_a_known_shard(oid)
            AND oid NOT IN (SELECT logicalrelid FROM pg_dist_partition);
        EXIT WHEN NOT FOUND;
        PERFORM citus_add_local_table_to_metadata(plain_table, cascade_via_foreign_keys => true);
    END LOOP;
    PERFORM setval(pg_get_serial_sequence(table_name, attname), id) FROM last_ids;
END $$;
