import { expect, it } from 'vitest'
import { listRoles, replaceRoles } from '../../../../src/postgres/sql/role-mapping.ts'

const rename = (sql: string) => replaceRoles(sql, (role) => ({ app: 'new', 'A "b" TO c': 'other' })[role])

it.each([
  ['ALTER TABLE app.app OWNER TO app;', 'ALTER TABLE app.app OWNER TO "new";'],
  ['ALTER TABLE public."x TO app" OWNER TO "A ""b"" TO c";', 'ALTER TABLE public."x TO app" OWNER TO "other";'],
  [
    'GRANT SELECT(app) ON TABLE app.t TO app WITH GRANT OPTION;',
    'GRANT SELECT(app) ON TABLE app.t TO "new" WITH GRANT OPTION;',
  ],
  [
    'REVOKE ALL ON SCHEMA app FROM PUBLIC;\nGRANT ALL ON SCHEMA app TO app;',
    'REVOKE ALL ON SCHEMA app FROM PUBLIC;\nGRANT ALL ON SCHEMA app TO "new";',
  ],
  [
    'ALTER DEFAULT PRIVILEGES FOR ROLE app IN SCHEMA app GRANT SELECT ON TABLES TO apple;',
    'ALTER DEFAULT PRIVILEGES FOR ROLE "new" IN SCHEMA app GRANT SELECT ON TABLES TO apple;',
  ],
  [
    'CREATE POLICY "p(" ON app.t TO web, app USING ((id IN ( SELECT id FROM app.u)));',
    'CREATE POLICY "p(" ON app.t TO web, "new" USING ((id IN ( SELECT id FROM app.u)));',
  ],
  [
    "CREATE USER MAPPING FOR app SERVER s OPTIONS (password 'TO app');",
    `CREATE USER MAPPING FOR "new" SERVER s OPTIONS (password 'TO app');`,
  ],
])('replaces only the roles in %s', (sql, expected) => {
  expect(rename(sql)).toBe(expected)
})

it.each([
  "COMMENT ON TABLE t IS 'GRANT x TO app';",
  'CREATE VIEW v AS SELECT * FROM app.t;',
  "ALTER TABLE t ADD CHECK (a <> ' OWNER TO ' AND b IS DISTINCT FROM app);",
])('finds no role in %s', (sql) => {
  expect(listRoles(sql)).toEqual([])
})
