/** Tests a copy-back on PostgreSQL 18, which has default privileges for large objects. */
import { expect, it } from 'vitest'
import { copyBack, mistake, useDatabases, values } from '../support/copy-back.ts'

useDatabases({ version: 18 })

it('gives large objects their old privileges instead of the default privileges', async () => {
  await mistake(
    `create table t (id int primary key, body oid); insert into t values (1, lo_create(70001)), (2, lo_create(70002));
     grant update on large object 70002 to app`,
    `delete from t; select lo_unlink(70001), lo_unlink(70002); alter default privileges grant select on large objects to reader`,
  )
  expect((await copyBack('t')).warnings).toEqual([])
  expect(await values('select lomacl::text from pg_largeobject_metadata order by oid')).toEqual([
    '{postgres=rw/postgres}',
    '{postgres=rw/postgres,app=w/postgres}',
  ])
})
