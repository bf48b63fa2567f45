/** Undoes mistakes that lower no row count, with a real PostgreSQL server, Temporal and a worker. */
import { afterAll, beforeAll, expect, it, onTestFinished } from 'vitest'
import type { RestoreReport } from '../../src/contract/results.ts'
import { queryColumn } from '../../src/postgres/connection/client.ts'
import { expectAccessible, openBrowser, signIn } from '../support/browser.ts'
import { holdfast } from '../support/cli.ts'
import { openPageStack, type PageStack } from '../support/page-stack.ts'

const SLOW = { timeout: 400_000 }
let shop: PageStack
let good: string

const sql = (text: string) => shop.cluster.query(text, 'shop')
const count = async (from: string) => (await sql(`select from ${from}`)).length
const backUp = async () => (await shop.stack.run('backup', { source: 'shop' })).id
const cli = (...args: string[]) => holdfast(['--config', shop.stack.configFile, ...args])
const parseCommand = (stdout: string) => /to copy back: holdfast (.*)/.exec(stdout)?.[1]?.split(' ') ?? []

// Both tables are large enough to be stored in their own objects.
beforeAll(async () => {
  shop = await openPageStack()
  await sql(`create table contacts (id serial primary key, owner int, name text, padding text default repeat('.', 200));
    insert into contacts (owner, name) select n % 400, 'private-' || n from generate_series(1, 24000) n;
    create table alarms (contact int references contacts on delete cascade, padding text) partition by hash (contact);
    create table alarms_0 partition of alarms for values with (modulus 1, remainder 0); create index on alarms (contact);
    insert into alarms select id, repeat('.', 100) from contacts, generate_series(1, 2);
    alter table orders add primary key (id)`)
  await backUp()
  await sql('delete from contacts where id = 7')
  good = await backUp()
  await sql(
    `delete from contacts where owner = 7 or id < 6; insert into orders values (0); update orders set note = 'wrong'`,
  )
  for (const round of [1, 2, 3]) {
    await sql(`insert into contacts (owner, name) select 9, 'new' from generate_series(1, 70)`)
    await backUp()
    await sql(`update orders set note = 'edited' where id = ${round}`)
  }
}, 400_000)
afterAll(() => shop.close())

it("finds one user's rows three backups later, and brings back only those", SLOW, async () => {
  const request = ['restore', 'shop', '--table', 'contacts', '--where', 'owner = 7']
  const { code, stdout } = await cli(...request)
  expect([code, stdout]).toEqual([0, expect.stringContaining(`${good} was chosen`)])
  expect(stdout).toMatch(/^public.contacts +23,999 +64 +59 +5 \+ unknown +0\npublic.alarms .* +47,998 +128 +118 +10 /m)
  expect(stdout).toContain('private-')
  expect(await cli(...parseCommand(stdout), '--yes')).toMatchObject({ code: 0 })
  expect([await count('contacts where owner = 7'), await count('contacts where id < 8')]).toEqual([59, 1])
  expect(await count('alarms where contact % 400 = 7')).toBe(118)

  const again = await cli(...request, good)
  expect([again.stdout, parseCommand(again.stdout)]).toEqual([expect.stringContaining('nothing to copy back'), []])
})

it('loads only the differing rows of a large table, unless all are requested', SLOW, async () => {
  const countLoaded = async (...options: string[]) => {
    const { stdout } = await cli(
      'restore',
      'shop',
      good,
      '--table',
      'contacts',
      '--no-related-tables',
      '--json',
      ...options,
    )
    const { connection = '', instance } = JSON.parse(stdout) as RestoreReport
    await cli('instance', 'keep', 'shop', instance)
    return Number(await queryColumn(connection, 'select count(*) from public.contacts'))
  }
  expect(await countLoaded()).toBeLessThan(200)
  expect(await countLoaded('--all-rows')).toBe(23_999)
})

it('reverts an UPDATE after a confirmation and a safety backup, and keeps later edits', SLOW, async () => {
  const { stdout } = await cli('restore', 'shop', '--table', 'orders', '--revert', 'note')
  expect(stdout).toMatch(/^public.orders +0 +997 +0 +3$/m)
  expect(stdout).toContain('The backup lacks 1 newer row')
  const command = parseCommand(stdout)
  expect((await cli(...command, '--yes')).stderr).toContain('--yes does not confirm a revert')
  expect((await cli(...command.slice(0, -2), '--yes')).stderr).toContain('was restored only to revert note')
  const [, fingerprint = ''] =
    /has the fingerprint (\S+)$/m.exec((await cli(...command, '--confirm', 'other')).stderr) ?? []
  expect(await count(`orders where note = 'wrong'`)).toBe(998)

  const reverted = await cli(...command, '--confirm', fingerprint)
  expect(reverted).toMatchObject({
    code: 3,
    stdout: expect.stringMatching(/reverted 997 rows.*edited since.*safety backup/s),
  })
  expect([await count('orders where note = md5(id::text)'), await count(`orders where note = 'edited'`)]).toEqual([
    997, 3,
  ])

  // The repair has changed as many values as the mistake.
  expect((await cli('restore', 'shop', '--table', 'orders', '--revert', 'note')).stdout).toContain(
    'nothing to copy back',
  )
})

it(
  'reverts a mistake that no backup has on the page, and shows rows and conditions only to an admin',
  SLOW,
  async () => {
    await sql(`update contacts set name = null where owner in (11, 12)`)
    const call = (token: string, path: string, body?: object) =>
      fetch(new URL(path, shop.page.url), {
        headers: { authorization: `Bearer ${token}`, 'content-type': 'application/json' },
        ...(body && { method: 'POST', body: JSON.stringify(body) }),
      })
    const request = { source: 'shop', tables: ['contacts'], where: 'owner = 11', revert: ['name'] }
    expect((await call(shop.tokens.op, '/api/v1/admin/restore', request)).status).toBe(403)
    const started = await call(shop.tokens.admin, '/api/v1/admin/restore', request)
    const { run, status } = (await started.json()) as Record<'run' | 'status', string>
    await shop.stack.client.workflow.getHandle(run).result()
    const page = `/runs/${encodeURIComponent(run)}`
    for (const path of [status, `${status}/events`, page]) {
      expect(await (await call(shop.tokens.admin, path)).text()).toMatch(/owner .{1,6} 11.*private-/s)
      expect(await (await call(shop.tokens.op, path)).text()).not.toMatch(/owner .{1,6} 11|private-/)
    }

    const browser = await openBrowser()
    onTestFinished(() => browser.close())
    const tab = await signIn(browser, shop.page.url, shop.tokens.admin)
    await tab.goto(page)
    await expectAccessible(tab)
    await tab.getByRole('button', { name: 'Copy back to the live database' }).click()
    await tab.getByText('A safety backup of the live data is taken first').waitFor({ timeout: 120_000 })
    await tab.getByRole('button', { name: 'Yes, copy it back' }).click()
    await tab.getByRole('heading', { name: /has succeeded/ }).waitFor({ timeout: 120_000 })
    expect(await sql('select distinct owner from contacts where name is null')).toEqual([{ owner: 12 }])
  },
)

it('does not take a repair by hand for the mistake', SLOW, async () => {
  await sql(
    'create table prices (id int primary key, price int); insert into prices select n, n from generate_series(1, 100) n',
  )
  const before = await backUp()
  await sql('update prices set price = 0')
  await backUp()
  await sql('update prices set price = id where id > 10')
  const { id, tables } = await shop.stack.run('restore', {
    source: 'shop',
    tables: ['prices'],
    revert: ['price'],
    requestedBy: 'ana',
  })
  expect([id, tables?.[0]?.rowChanges?.reverted]).toEqual([before, 10])
})

it('has put no row into the history of a run', async () => {
  const payloads: string[] = []
  const collect = (value: unknown): void => {
    if (value instanceof Uint8Array) payloads.push(Buffer.from(value).toString())
    else if (typeof value === 'string') payloads.push(value)
    else Object.values(value ?? {}).forEach(collect)
  }
  const runs = shop.stack.client.workflow.list({ query: `WorkflowType IN ('restore', 'copyBack')` })
  for await (const { history } of runs.intoHistories()) collect(history)
  expect(payloads.join()).toContain('owner = 7')
  expect(payloads.filter((text) => text.includes('private-'))).toEqual([])
})
