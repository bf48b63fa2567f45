/** Tests the SQLite driver with the real sqlite3 program. */
import { spawn } from 'node:child_process'
import { once } from 'node:events'
import { existsSync } from 'node:fs'
import {
  chmod,
  chown,
  copyFile,
  link,
  mkdir,
  mkdtemp,
  readdir,
  readFile,
  rm,
  stat,
  symlink,
  truncate,
  writeFile,
} from 'node:fs/promises'
import { basename, dirname, join } from 'node:path'
import { DatabaseSync } from 'node:sqlite'
import { Readable } from 'node:stream'
import { afterAll, beforeAll, describe, expect, it, onTestFinished } from 'vitest'
import { querySqlite } from '../../../scripts/sources/sqlite.ts'
import { sqliteSource } from '../../../src/drivers/sqlite/config.ts'
import { driver } from '../../../src/drivers/sqlite/driver.ts'
import { until } from '../../../src/util/concurrency/wait.ts'
import { createArtifactSource } from '../../../src/repository/stream/artifact-source.ts'
import {
  contextFor,
  describeDriver,
  failures,
  nextRequest,
  openRepository,
  openTestSource,
  type Repository,
  takePoint,
} from '../../conformance/driver.ts'

const TRANSFER =
  'BEGIN IMMEDIATE; UPDATE accounts SET balance = balance - 1 WHERE id = 1; UPDATE accounts SET balance = balance + 1 WHERE id = 2000; COMMIT;'
const CHANGE = 'DELETE FROM accounts WHERE id > 10'
const COUNT = 'SELECT count(*) FROM accounts'
const BALANCED = {
  name: 'balanced',
  sql: '-- Transfers preserve the sum.\nSELECT sum(balance) FROM accounts',
  expect: 0,
}
const OWNER =
  process.getuid?.() === 0 ? { uid: 4321, gid: 4322 } : { uid: process.getuid?.() ?? 0, gid: process.getgid?.() ?? 0 }

let repository: Repository
beforeAll(async () => {
  repository = await openRepository()
})
afterAll(() => rm(repository.dir, { recursive: true, force: true }))

const artifacts = () => createArtifactSource({ store: repository.store, identityFile: repository.identity.file })

async function createDatabase(journalMode = 'wal', settings = {}) {
  const root = await mkdtemp(join(repository.dir, `it's a "test" %41?#`))
  const path = join(root, 'live', `app's "main" ?.db`)
  const scratchDir = join(root, 'scratch')
  await Promise.all([mkdir(dirname(path)), mkdir(scratchDir)])
  await querySqlite(
    path,
    `PRAGMA journal_mode = ${journalMode}; CREATE TABLE accounts (id INTEGER PRIMARY KEY, balance, padding)`,
    'INSERT INTO accounts SELECT value, 0, zeroblob(2000) FROM generate_series(1, 2000)',
  )
  await chown(path, OWNER.uid, OWNER.gid)
  await chmod(path, 0o640)
  const source = openTestSource(
    driver,
    sqliteSource.parse({ driver: 'sqlite', repository: 'hot', path, scratchDir, ...settings }),
  )
  const backup = () => takePoint(source, repository, nextRequest())
  return {
    root,
    path,
    scratchDir,
    source,
    backup,
    leftovers: async () => [
      ...(await readdir(dirname(path))).filter((name) => name !== basename(path)),
      ...(await readdir(scratchDir)),
    ],
    async backupAndVerify() {
      const manifest = await backup()
      const { target } = await source.restore(contextFor(), manifest, artifacts(), { dir: join(root, 'restored') })
      expect(
        failures(await source.verify(contextFor(), manifest, target, { depth: 'full', checks: [BALANCED] })),
      ).toEqual([])
      return manifest
    },
    async backupAndStage() {
      const { inPlace } = source
      if (!inPlace) throw new Error('the driver has no restore in place')
      const request = {
        context: contextFor(),
        manifest: await backup(),
        artifacts: artifacts(),
        dir: join(root, 'staging'),
      }
      const fingerprint = await inPlace.fingerprint(contextFor())
      await inPlace.check(request, fingerprint)
      const { staged } = await inPlace.stage(request)
      return {
        commit: (confirm = fingerprint) => inPlace.commit(request, confirm, staged),
        rollback: () => inPlace.rollback(request),
      }
    },
  }
}

/** Opens a second connection that stays open until `kill` or the end of the test. */
function connect(path: string) {
  const child = spawn('sqlite3', ['-batch', '-bail', '-cmd', '.timeout 60000', path], {
    stdio: ['pipe', 'pipe', 'inherit'],
  })
  const exited = once(child, 'exit')
  let output = ''
  child.stdout.on('data', (chunk) => {
    output += chunk
  })
  // Killing the process breaks the pipe.
  child.stdin.on('error', () => {})
  const kill = async () => {
    child.kill('SIGKILL')
    await exited
  }
  onTestFinished(kill)
  return {
    child,
    kill,
    async query(sql: string) {
      output = ''
      child.stdin.write(`${sql};\nSELECT 'done';\n`)
      await until(() => output.endsWith('done\n'), { timeoutMs: 60_000, label: sql })
      return output.slice(0, -'done\n'.length).trim()
    },
  }
}

function* endlessTransfers() {
  for (;;) yield `${TRANSFER}\n`
}

describeDriver('sqlite', async () => {
  const { root, path, source, leftovers } = await createDatabase()
  const original = join(root, 'original')
  const tampering = (name: string, red: RegExp, change: (file: string) => Promise<unknown>) => ({
    name,
    red,
    async change({ connection }: { connection: string }) {
      await copyFile(connection, original)
      await change(connection)
    },
    undo: ({ connection }: { connection: string }) => copyFile(original, connection),
  })
  return {
    driver: source,
    state: () => querySqlite(path, '.sha3sum --schema'),
    leftovers,
    scratchRoot: root,
    alive: async (dir) => existsSync(dir),
    leaks: async ({ dir }) => ((await stat(dir)).mode & 0o077 ? ['other users can access the directory'] : []),
    tamperings: [
      tampering('a changed value', /^file digest$/, (file) => querySqlite(file, TRANSFER)),
      tampering('a truncated file', /^(integrity_check|schema|file digest)$/, (file) => truncate(file, 8192)),
    ],
    checks: {
      holds: BALANCED,
      red: [
        { ...BALANCED, name: 'wrong value', expect: 1 },
        { name: 'invalid SQL', sql: 'SELECT * FROM absent', expect: '' },
        { name: 'write', sql: CHANGE, expect: '' },
        { name: 'dot-command', sql: '.print 1', expect: 1 },
        { name: 'attachment', sql: "ATTACH ':memory:' AS other", expect: '' },
      ],
    },
    close: async () => {},
  }
})

describe.each(['wal', 'delete'])('in journal mode %s', (journalMode) => {
  it('a backup under constant writes is consistent, and the writer continues', async () => {
    const { path, backupAndVerify } = await createDatabase(journalMode, {
      maxWriterPause: journalMode === 'wal' ? '0s' : '60s',
      copyTimeout: '0s',
    })
    // With this size, a copy that restarts after each commit does not finish.
    await querySqlite(path, 'CREATE TABLE ballast AS SELECT zeroblob(100000) FROM generate_series(1, 1000)')
    const { child } = connect(path)
    Readable.from(endlessTransfers()).pipe(child.stdin)
    const readBalance = () => querySqlite(path, 'SELECT balance FROM accounts WHERE id = 1')
    const waitForWrite = (previous: string) =>
      until(async () => (await readBalance()) !== previous, { timeoutMs: 60_000, label: 'a commit' })
    await waitForWrite('0')
    expect((await backupAndVerify()).inventory?.['table accounts']).toMatchObject({ rows: 2000 })
    await waitForWrite(await readBalance())
  })

  it('a confirmed restore in place is visible to an open connection, keeps the previous data, and is idempotent', async () => {
    const { path, backupAndStage } = await createDatabase(journalMode)
    const { commit } = await backupAndStage()
    const connection = connect(path)
    await connection.query(CHANGE)
    await expect(commit('wrong')).rejects.toMatchObject({ code: 'CONFIRM_MISMATCH' })
    expect(await connection.query(COUNT)).toBe('10')
    const { keptAs = '' } = await commit()
    expect(await connection.query(COUNT)).toBe('2000')
    expect(await querySqlite(join(keptAs, basename(path)), COUNT)).toBe('10')
    await connection.query('DELETE FROM accounts WHERE id = 1')
    await commit()
    expect(await connection.query(COUNT)).toBe('1999')
  })

  it('a restore in place fails while a write transaction is open, and succeeds on retry', async () => {
    const { path, backupAndStage } = await createDatabase(journalMode, { busyTimeout: '0s' })
    const { commit } = await backupAndStage()
    const connection = connect(path)
    await connection.query(`${CHANGE}; BEGIN IMMEDIATE`)
    await expect(commit()).rejects.toMatchObject({ code: 'SOURCE_LOCKED' })
    expect(await connection.query(`COMMIT; ${COUNT}`)).toBe('10')
    await commit()
    expect(await connection.query(COUNT)).toBe('2000')
  })

  it.each<[string, (path: string) => Promise<unknown>]>([
    ['intact', async () => {}],
    ['missing', (path) => rm(path)],
    ['created again, empty', (path) => rm(path).then(() => writeFile(path, '', { mode: 0o640 }))],
    ['overwritten', (path) => writeFile(path, 'not a database\n'.repeat(100))],
    ['corrupt after its first page', async (path) => writeFile(path, (await readFile(path)).fill(0xff, 4096))],
    ['truncated', (path) => truncate(path, 8192)],
  ])(
    'a restore in place ignores the log of a killed writer and keeps owner and mode if the file is %s',
    async (_, damage) => {
      const { path, backupAndStage } = await createDatabase(journalMode)
      const expected = await querySqlite(path, '.sha3sum')
      const { commit } = await backupAndStage()
      const connection = connect(path)
      await connection.query('PRAGMA wal_autocheckpoint = 0')
      await connection.query(
        'UPDATE accounts SET balance = 7; PRAGMA cache_size = 1; BEGIN; UPDATE accounts SET balance = 8',
      )
      await connection.kill()
      expect(existsSync(`${path}-${journalMode === 'wal' ? 'wal' : 'journal'}`)).toBe(true)
      await damage(path)
      await commit()
      expect(await querySqlite(path, 'PRAGMA integrity_check', '.sha3sum')).toBe(`ok\n${expected}`)
      expect(await stat(path)).toMatchObject({ ...OWNER, mode: 0o100640 })
    },
  )
})

describe('a backup', () => {
  it('falls back to an incremental copy, and fails after both time limits', async () => {
    await (await createDatabase('delete', { maxWriterPause: '0s' })).backupAndVerify()
    const { backup, leftovers } = await createDatabase('delete', { maxWriterPause: '0s', copyTimeout: '0s' })
    await expect(backup()).rejects.toMatchObject({
      code: 'SOURCE_LOCKED',
      message: expect.stringContaining('maxWriterPause'),
    })
    expect(await leftovers()).toEqual([])
  })

  it('fails with SOURCE_LOCKED after busyTimeout', async () => {
    const { path, backup } = await createDatabase('delete', { busyTimeout: '1s' })
    await connect(path).query('BEGIN EXCLUSIVE')
    await expect(backup()).rejects.toMatchObject({ code: 'SOURCE_LOCKED' })
  })

  it('rejects a file that is not a database, and does not create a missing file', async () => {
    const { path, backup } = await createDatabase()
    await writeFile(path, 'plain text\n'.repeat(100))
    await expect(backup()).rejects.toMatchObject({
      code: 'INTEGRITY',
      message: expect.stringContaining('not a database'),
    })
    await rm(path)
    await expect(backup()).rejects.toMatchObject({ code: 'SOURCE_UNFIT' })
    expect(await readdir(dirname(path))).toEqual([])
  })

  it('supports unusual table names and virtual tables, including those of an unavailable module', async () => {
    const { path, backupAndVerify } = await createDatabase()
    const names = ['a "b" \'c\'; --', 'two\r\n.lines', '__proto__', 'größe|表', '']
    await querySqlite(
      path,
      ...names.map((name) => `CREATE TABLE "${name.replaceAll('"', '""')}" AS SELECT 1 AS value`),
      "CREATE VIRTUAL TABLE search USING fts5(body); INSERT INTO search VALUES ('text')",
      "PRAGMA writable_schema = ON; INSERT INTO sqlite_schema VALUES ('table', 'v', 'v', 0, 'CREATE VIRTUAL TABLE v USING absent()')",
    )
    const { inventory = {} } = await backupAndVerify()
    for (const name of [...names, 'search_content']) expect(inventory[`table ${name}`], name).toMatchObject({ rows: 1 })
    expect(inventory['table v']).toEqual({ definition: expect.any(String) })
  })
})

it('a verification at depth restore detects changed row counts and schema objects', async () => {
  const { root, source, backup } = await createDatabase()
  const manifest = await backup()
  const { target } = await source.restore(contextFor(), manifest, artifacts(), { dir: join(root, 'restored') })
  await querySqlite(target.connection, CHANGE, 'CREATE INDEX extra ON accounts (balance)')
  const checks = await source.verify(contextFor(), manifest, target, { depth: 'restore', checks: [] })
  expect(failures(checks).map(({ name }) => name)).toEqual(['index extra', 'table accounts'])
})

describe('a restore in place', () => {
  it('is refused while a process has the deleted file open', async () => {
    const { path, backupAndStage } = await createDatabase()
    const { commit } = await backupAndStage()
    const connection = connect(path)
    await connection.query(COUNT)
    await rm(path)
    await expect(commit()).rejects.toMatchObject({
      code: 'SOURCE_LOCKED',
      message: expect.stringContaining(`process ${connection.child.pid}`),
    })
    await connection.kill()
    await commit()
    expect(await querySqlite(path, COUNT)).toBe('2000')
  })

  it('rejects a damaged staged file without changing the live file', async () => {
    const { root, path, backupAndStage, leftovers } = await createDatabase()
    const { commit, rollback } = await backupAndStage()
    const before = await readFile(path)
    await truncate(join(root, 'staging', 'database.sqlite'), 0)
    await expect(commit()).rejects.toMatchObject({ code: 'VERIFY_FAILED' })
    await rollback()
    expect(before.equals(await readFile(path))).toBe(true)
    expect(await leftovers()).toEqual([])
  })

  it('replaces a WAL database with another page size, through a symbolic link', async () => {
    const link = join(repository.dir, 'link.db')
    const { path, backupAndStage } = await createDatabase('wal', { path: link })
    await symlink(path, link)
    const { commit } = await backupAndStage()
    await querySqlite(
      path,
      CHANGE,
      'PRAGMA journal_mode = delete; PRAGMA page_size = 8192; VACUUM; PRAGMA journal_mode = wal',
    )
    await commit()
    expect(await querySqlite(path, COUNT, 'PRAGMA page_size')).toBe('2000\n4096')
  })
})

it('refuses a database whose application keeps the WAL under another name, and accepts it once that WAL is gone', async () => {
  const { root, path, backup, source } = await createDatabase()
  const request = { context: contextFor(), manifest: await backup(), artifacts: artifacts() }
  const otherName = join(root, 'in-container.db')
  await link(path, otherName)
  const application = connect(otherName)
  await application.query(CHANGE)
  const refusal = {
    code: 'SOURCE_UNFIT',
    message: expect.stringContaining(`process ${application.child.pid} uses it under another name`),
  }
  await expect(backup()).rejects.toMatchObject(refusal)
  await expect(source.inPlace?.preview(request)).rejects.toMatchObject(refusal)
  application.child.stdin.end()
  await once(application.child, 'exit')
  expect(await backup()).toMatchObject({ inventory: { 'table accounts': { rows: 10 } } })
})

describe('a database that the worker cannot check', () => {
  const redefine = (name: string, sql: string) =>
    `PRAGMA writable_schema = ON; UPDATE sqlite_schema SET sql = '${sql}' WHERE name = '${name}'`
  const VIEW = `CREATE VIEW v AS SELECT 1; ${redefine('v', 'CREATE VIEW v AS SELECT future syntax of sqlite')}`
  const TABLE = `CREATE TABLE t (a); ${redefine('t', 'CREATE TABLE t (a) FUTURE OPTION')}`
  const COMPUTED = `CREATE INDEX i ON accounts (id + 1); ${redefine('i', 'CREATE INDEX i ON accounts (id + 2)')}`
  const PARTIAL = `CREATE INDEX i ON accounts (id) WHERE id > 5; ${redefine('i', 'CREATE INDEX i ON accounts (id) WHERE id > 6')}`
  const withJsonb = (columns: string, more = '') =>
    `CREATE TABLE docs (doc ${columns}); INSERT INTO docs (doc) VALUES (jsonb('{"k": 1}')); ${more}`
  const PLAIN = `CREATE INDEX i ON accounts (padding); ${redefine('i', 'CREATE INDEX i ON accounts (balance)')}`
  const FUNCTION = `CREATE INDEX i ON accounts (abs(id)); ${redefine('i', 'CREATE INDEX i ON accounts (own(id))')}`
  const COLLATION = `CREATE TABLE t (a PRIMARY KEY) WITHOUT ROWID; ${redefine('t', 'CREATE TABLE t (a COLLATE own PRIMARY KEY) WITHOUT ROWID')}`

  /** Imitates a file of another version of SQLite, whose number is at offset 96 of the header. */
  async function prepare(sql: string, writerVersion?: number) {
    const database = await createDatabase()
    // Node's SQLite has JSONB, which Debian 12's sqlite3 lacks.
    if (sql.includes('jsonb')) {
      using newer = new DatabaseSync(database.path)
      newer.exec(sql)
    } else await querySqlite(database.path, sql)
    const bytes = await readFile(database.path)
    if (writerVersion) bytes.writeUInt32BE(writerVersion, 96)
    await writeFile(database.path, bytes)
    const manifest = await database.backup()
    const { target } = await database.source.restore(contextFor(), manifest, artifacts(), {
      dir: join(database.root, 'restored'),
    })
    return {
      ...database,
      manifest,
      target,
      verify: () => database.source.verify(contextFor(), manifest, target, { depth: 'full', checks: [] }),
    }
  }

  it.each([
    ['a view with newer syntax', VIEW, undefined, /cannot parse the schema.*syntax error/],
    ['a table with newer syntax', TABLE, undefined, /cannot parse the schema/],
    ['an index that another version computes differently', COMPUTED, 3_020_000, /SQLite 3\.20\.0 wrote.*from index i/],
    [
      'an index on JSONB',
      withJsonb('', `CREATE INDEX i ON docs (doc->>'k')`),
      undefined,
      /cannot evaluate.*malformed JSON/,
    ],
    [
      'a virtual column on JSONB',
      withJsonb(`, k AS (doc->>'k') NOT NULL`),
      undefined,
      /cannot evaluate.*malformed JSON/,
    ],
    [
      'a partial index on JSONB',
      withJsonb('', `CREATE INDEX i ON docs (doc) WHERE doc->>'k' = 1`),
      undefined,
      /cannot evaluate/,
    ],
    [
      'a partial index that another version computes differently',
      PARTIAL,
      3_020_000,
      /SQLite 3\.20\.0 wrote.* index i/,
    ],
    ["the application's own function", FUNCTION, undefined, /lacks a feature.*own/],
    ["the application's own collation", COLLATION, undefined, /lacks a feature/],
  ])(
    'is stored, not verified, and restored in place with a warning if it has %s',
    async (_, sql, writerVersion, reason) => {
      const { root, path, source, manifest, target, verify } = await prepare(sql, writerVersion)
      await expect(verify()).rejects.toMatchObject({ code: 'NOT_VERIFIABLE', message: expect.stringMatching(reason) })

      const lenient = 'PRAGMA writable_schema = ON'
      await querySqlite(path, lenient, 'CREATE TABLE later (a)')
      const request = { context: contextFor(), manifest, artifacts: artifacts(), dir: join(root, 'staging') }
      const { staged, warnings } = (await source.inPlace?.stage(request)) ?? {}
      expect(warnings).toEqual([{ id: 'not-checked', message: expect.stringContaining('integrity was not checked') }])
      await source.inPlace?.commit(request, await source.inPlace.fingerprint(contextFor()), staged)
      expect(await querySqlite(path, lenient, COUNT, "SELECT name FROM sqlite_schema WHERE name = 'later'")).toBe(
        '2000',
      )

      await writeFile(target.connection, (await readFile(target.connection)).fill(0xff, 40_960, 45_056))
      expect(failures(await verify()).map(({ name }) => name)).toContain('file digest')
    },
  )

  it.each([
    ["a wrong computed index that the worker's version wrote", COMPUTED, undefined],
    ['a wrong index on plain columns', PLAIN, 3_020_000],
  ])('is stored and fails verification if it has %s', async (_, sql, writerVersion) => {
    const { verify } = await prepare(sql, writerVersion)
    expect(failures(await verify()).map(({ name }) => name)).toEqual(['integrity_check'])
  })
})
