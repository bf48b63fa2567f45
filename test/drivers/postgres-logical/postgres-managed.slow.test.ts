/** Tests dumps of imitated managed servers, taken with the administrator's login. */
import { afterAll, beforeAll, describe, expect, it, onTestFinished } from 'vitest'
import { isDegrading } from '../../../src/core/points/omissions.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import type { Source } from '../../../src/drivers/source.ts'
import { detectProvider } from '../../../src/postgres/server/providers.ts'
import { contextFor } from '../../conformance/driver.ts'
import { closeLogicalCases, cluster, driverOf, openLogicalCases, roundTrip } from '../../support/logical-cases.ts'
import {
  imitateExtensionSql,
  imitateRds,
  imitateSupabase,
  type ManagedImitation,
} from '../../support/managed-postgres.ts'

let server: ManagedImitation
const openSource = (more: Parameters<typeof driverOf>[0] = {}) =>
  driverOf({ rolePasswords: false, ...more }, server.connection)

const listFailedPreflight = async (source: Source) =>
  (await source.preflight(contextFor())).checks.filter(({ ok }) => !ok).map(({ name }) => name)
const listUnrestored = ({ omissions = [] }: Manifest) =>
  omissions.filter(({ reason }) => reason.includes('not restored')).flatMap(({ names }) => names.toSorted())

/** Backs up, restores and verifies. Expects no warning, no degrading omission and no failed check. */
async function expectCleanRoundTrip(source: Source, ask?: string) {
  expect(await listFailedPreflight(source)).toEqual(['role passwords'])
  const result = await roundTrip(source, ask)
  expect(result.warnings).toEqual([])
  expect(result.manifest.omissions?.filter(isDegrading)).toEqual([])
  expect(result.checks.filter(({ ok }) => !ok)).toEqual([])
  expect(result.checks.map(({ name }) => name)).toEqual(expect.arrayContaining(['definitions', 'table public.orders']))
  return result
}

async function changeForTest(sql: string, undo: string): Promise<void> {
  await server.asProvider(sql)
  onTestFinished(async () => void (await server.asProvider(undo)))
}

describe('an imitation of RDS', () => {
  beforeAll(async () => {
    await openLogicalCases()
    expect(await detectProvider(cluster.connection())).toBeUndefined()
    server = await imitateRds(cluster)
  })
  afterAll(closeLogicalCases)

  it('keeps the owner of an event trigger and of a foreign-data wrapper, who stays without the superuser attribute', async () => {
    await changeForTest(
      `alter role postgres superuser; create foreign data wrapper "Own Wrapper"; alter foreign data wrapper "Own Wrapper" owner to postgres;
       alter role postgres nosuperuser`,
      'drop foreign data wrapper "Own Wrapper"',
    )
    const { rows, manifest } = await expectCleanRoundTrip(
      openSource(),
      'select rolname, rolsuper from pg_roles where oid = (select evtowner from pg_event_trigger)',
    )
    expect(rows).toEqual([{ rolname: 'postgres', rolsuper: false }])
    expect(listUnrestored(manifest)).toEqual(['extension aws_commons', 'extension aws_s3'])
  })

  it("fails the verification if a table needs the provider's extension", async () => {
    await changeForTest('create table public.exports (uri aws_commons._s3_uri_1)', 'drop table public.exports')
    expect(await listFailedPreflight(openSource())).toContain('extensions')
    const { checks, manifest } = await roundTrip(openSource())
    expect(checks).toContainEqual(expect.objectContaining({ name: 'table public.exports', ok: false }))
    expect(listUnrestored(manifest)).toEqual(['extension aws_s3'])
  })

  it('names an object that the provider added to its extension, without degrading the backup', async () => {
    // Such changes are detected only in an extension that a script has created.
    await changeForTest(
      `create extension tcn; update pg_extension set extname = 'rds_tools' where extname = 'tcn'`,
      'drop extension rds_tools',
    )
    await server.asProvider(
      `create function public.patched() returns int return 1; alter extension rds_tools add function public.patched`,
    )
    const { manifest } = await expectCleanRoundTrip(openSource())
    expect(manifest.omissions).toContainEqual(
      expect.objectContaining({ cause: 'unsupported', names: ['function public.patched()'] }),
    )
  })

  it('skips any other missing extension only if acceptOmissions names it', async () => {
    await changeForTest(imitateExtensionSql('unlisted', 'public', []), 'drop extension unlisted')
    expect(await listFailedPreflight(openSource())).toContain('extensions')
    const { manifest } = await expectCleanRoundTrip(openSource({ acceptOmissions: ['extension unlisted'] }))
    expect(listUnrestored(manifest)).toContain('extension unlisted')
  })
})

describe('an imitation of Supabase', () => {
  beforeAll(async () => {
    await openLogicalCases()
    server = await imitateSupabase(cluster)
  })
  afterAll(closeLogicalCases)

  it("verifies the provider's schemas, and names the objects that need its extensions", async () => {
    await server.asProvider(`
      create view public.secret_names as select name from vault.decrypted_secrets;
      comment on view public.secret_names is 'needs the extension';
      grant select on public.secret_names to anon;
      alter table public.orders add secret uuid references vault.secrets;
      grant select (name) on vault.secrets to anon;
      create sequence vault."Key IDs";
      alter extension supabase_vault add sequence vault."Key IDs";
      update pg_extension set extconfig = extconfig || 'vault."Key IDs"'::regclass::oid, extcondition = extcondition || ''::text
        where extname = 'supabase_vault'`)
    const { rows, manifest } = await expectCleanRoundTrip(
      openSource(),
      'select count(*)::int as accounts from auth.users',
    )
    expect(rows).toEqual([{ accounts: 2 }])
    expect(listUnrestored(manifest)).toEqual([
      'extension pg_graphql',
      'extension supabase_vault',
      'fk constraint public.orders orders_secret_fkey',
      'rows of vault.secrets',
      'view public.secret_names',
    ])
  })
})
