/** Real RocksDB databases, created and modified with RocksDB's own tools. */
import { type ChildProcess, spawn } from 'node:child_process'
import { mkdir, mkdtemp, readdir, readFile, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { fillStore, storeContents } from '../../scripts/sources/rocksdb.ts'
import { findProgram } from '../../scripts/toolbox/find.ts'
import type { Source } from '../../src/drivers/source.ts'
import { openTestSource } from '../conformance/driver.ts'
import { rocksdbSource, type RocksdbSourceConfig } from '../../src/drivers/rocksdb/config.ts'
import { findLockHolders } from '../../src/drivers/rocksdb/store-directory.ts'
import { driver } from '../../src/drivers/rocksdb/driver.ts'
import { run } from '../../src/util/process/run.ts'
import { until } from '../../src/util/concurrency/wait.ts'

export const LDB = findProgram('ldb')

export const ldb = async (path: string, ...args: string[]): Promise<string> =>
  (await run({ program: LDB, args: [`--db=${path}`, ...args] })).stdout

export interface Store {
  dir: string
  path: string
  config(more?: object): RocksdbSourceConfig
  driver(more?: object, checkpointTimeoutMs?: number): Source
  put(...pairs: string[]): Promise<void>
  /** Returns every key and value of every column family. */
  contents(path?: string): Promise<string>
  remove(): Promise<void>
}

/** The names and contents of a filled store's files. Created once per process. */
let template: Promise<[string, Buffer][]> | undefined

async function readTemplate(): Promise<[string, Buffer][]> {
  const dir = await mkdtemp(join(tmpdir(), 'holdfast-rocksdb-'))
  try {
    await fillStore(dir, 2000)
    return await Promise.all(
      (await readdir(dir)).map(async (name): Promise<[string, Buffer]> => [name, await readFile(join(dir, name))]),
    )
  } finally {
    await rm(dir, { recursive: true })
  }
}

/** Creates a store with two column families and a few files. Some of the data is only in its WAL. */
export async function makeStore(): Promise<Store> {
  const dir = await mkdtemp(join(tmpdir(), 'holdfast-rocksdb-'))
  const path = join(dir, 'store')
  template ??= readTemplate()
  await mkdir(path)
  for (const [name, bytes] of await template) await writeFile(join(path, name), bytes)
  const config = (more: object = {}) =>
    rocksdbSource.parse({ driver: 'rocksdb', host: 'here', repository: 'hot', path, programs: { ldb: LDB }, ...more })
  return {
    dir,
    path,
    config,
    driver: (more, checkpointTimeoutMs) => openTestSource(driver, { ...config(more), checkpointTimeoutMs }),
    put: async (...pairs) => void (await ldb(path, 'batchput', ...pairs)),
    contents: (of = path) => storeContents(of),
    remove: () => rm(dir, { recursive: true, force: true, maxRetries: 10 }),
  }
}

/** Starts a process that writes consecutive keys from 0 and flushes often, until it is stopped. */
export async function startWriter(path: string): Promise<{ child: ChildProcess; stop(): Promise<void> }> {
  const often = ['--write_buffer_size=131072', '--benchmark_write_rate_limit=100000']
  const args = [
    `--db=${path}`,
    '--benchmarks=fillseq',
    '--num=100000000',
    '--value_size=100',
    '--compression_type=none',
    ...often,
  ]
  const child = spawn(findProgram('db_bench'), args, { stdio: 'ignore' })
  const stop = await untilOpen(child, path)
  // A newly opened store may not have any SST files yet.
  const written = async () => (await readdir(path)).some((name) => name.endsWith('.sst'))
  await until(written, { timeoutMs: 90_000, label: `${path} to be written to` })
  return { child, stop }
}

/** Starts an idle process that keeps the store open. Returns a function that stops it. */
export function holdOpen(path: string): Promise<() => Promise<void>> {
  return untilOpen(spawn(LDB, [`--db=${path}`, 'query'], { stdio: ['pipe', 'ignore', 'ignore'] }), path)
}

async function untilOpen(child: ChildProcess, path: string): Promise<() => Promise<void>> {
  const ended = new Promise((done) => child.once('exit', done))
  await until(async () => (await findLockHolders(path)).some(({ pid }) => pid === child.pid), {
    timeoutMs: 90_000,
    label: `${path} to be opened`,
  })
  return async () => {
    child.kill('SIGKILL')
    await ended
  }
}
