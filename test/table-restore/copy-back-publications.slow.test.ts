/** Tests that a copy-back publishes no rows that were not published. */
import { describe, expect, it } from 'vitest'
import { lookUpProgram } from '../../scripts/toolbox/find.ts'
import { cluster, copyBack, live, mistake, preview, useDatabases, values } from '../support/copy-back.ts'
import { warningsOf } from '../support/warnings.ts'

const TABLES = `create table open (id int); create table other (id int); create table secret (id int primary key, note text);
  insert into secret values (1, 'hidden'), (2, 'hidden')`
const listPublished = () => values('select tablename, rowfilter from pg_publication_tables order by 1')

/** Returns true if the publication `p` sends a row with the text `hidden` to a subscriber during `copy`. */
async function sendsRows(copy: () => Promise<unknown>): Promise<boolean> {
  await live(`select pg_create_logical_replication_slot('feed', 'pgoutput')`)
  try {
    await copy()
    const changes = `pg_logical_slot_get_binary_changes('feed', null, null, 'proto_version', '1', 'publication_names', 'p')`
    return (await values(`select from ${changes} where position('hidden' in data) > 0`)).length > 0
  } finally {
    await live(`select pg_drop_replication_slot('feed')`)
  }
}

describe.skipIf(!lookUpProgram('postgres-19'))('a table that a publication excludes', () => {
  useDatabases({ version: 19, settings: { wal_level: 'logical' } })
  const EXCEPT = 'create publication p for all tables except (table secret, other), all sequences'
  const PARTITIONED = `create table open (id int); create table other (id int); create table secret (id int, note text) partition by list (id);
    create table part partition of secret for values in (1); insert into secret values (1, 'hidden')`

  it.each([
    [TABLES, 'secret'],
    [PARTITIONED, 'secret'],
    [PARTITIONED, 'part'],
    [`${TABLES}; create table heir () inherits (secret); insert into heir values (3, 'hidden')`, 'secret'],
  ])('stays excluded after it was dropped (%#)', async (tables, name) => {
    await mistake(`${tables}; ${EXCEPT}`, `drop table ${name} cascade`)
    expect(await preview(name)).toContain('stays excluded from the publication p')
    expect(await sendsRows(async () => expect((await copyBack(name)).warnings).toEqual([]))).toBe(false)
    expect([await listPublished(), await values('select puballsequences from pg_publication')]).toEqual([
      ['open '],
      ['true'],
    ])
  })

  it('stays excluded if the publication was renamed', async () => {
    await mistake(
      `${TABLES}; ${EXCEPT}; alter publication p rename to old`,
      'drop table secret; alter publication old rename to p',
    )
    expect(await sendsRows(() => copyBack('secret'))).toBe(false)
  })

  it('is not published through a new table', async () => {
    await mistake(`${TABLES}; ${EXCEPT}`, 'delete from secret')
    expect(await sendsRows(() => copyBack('secret', { into: 'before' }))).toBe(false)
    expect(await listPublished()).toEqual(['open '])
  })

  it('is refused if the login cannot change the publication', async () => {
    await cluster.query('grant app to backup')
    await mistake(
      `${TABLES}; ${EXCEPT}; alter table secret owner to app; grant create on schema public to app`,
      'drop table secret',
    )
    const copy = copyBack('secret', { live: async () => `${cluster.connection('live')} user=backup` })
    await expect(copy).rejects.toMatchObject({
      code: 'SOURCE_UNFIT',
      message: expect.stringContaining('the publication p'),
    })
    expect(await listPublished()).toEqual(['open '])
  })
})

describe('a publication of a schema or of all tables', () => {
  useDatabases({ settings: { wal_level: 'logical' } })
  const FILTERED = `${TABLES}; create publication p for table secret where (id = 1)`

  it.each(['all tables', 'tables in schema public'])(
    'publishes a recreated table again, as the preview says (%s)',
    async (scope) => {
      await mistake(`${TABLES}; create publication p for ${scope}`, 'drop table secret')
      expect(await preview('secret')).toContain('The publication p publishes the copied rows')
      expect(await sendsRows(() => copyBack('secret'))).toBe(true)
    },
  )

  it('prevents the recreation of a table that had a row filter', async () => {
    await mistake(FILTERED, 'drop table secret; alter publication p add tables in schema public')
    expect(await preview('secret')).toContain('the publication p would publish')
    await expect(copyBack('secret')).rejects.toMatchObject({
      code: 'SOURCE_UNFIT',
      next: expect.stringContaining('--into'),
    })
    expect(await sendsRows(() => copyBack('secret', { into: 'before' }))).toBe(false)
  })

  it.each([
    [`${FILTERED}; create schema feed; create publication all_feed for tables in schema feed`, 'feed.before'],
    [`${TABLES}; alter table secret set unlogged; create publication p for all tables`, 'before'],
  ])('does not publish a new table with the rows of an unpublished table (%#)', async (sql, into) => {
    await mistake(sql, 'delete from secret')
    const before = await listPublished()
    expect(warningsOf(await copyBack('secret', { into }))).toEqual([expect.stringContaining('is unlogged')])
    expect([await listPublished(), await values(`select count(*) from ${into}`)]).toEqual([before, ['2']])
  })

  it('is not confused with a row filter, which comes back with the dependents', async () => {
    await mistake(FILTERED, 'drop table secret')
    await copyBack('secret', { dependents: 'with' })
    expect(await listPublished()).toEqual(['secret (id = 1)'])
  })
})
