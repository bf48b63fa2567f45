/** Packs Holdfast, installs the tarball into an empty prefix without root, and uses the installed command. */
import { readFile, rm, symlink, writeFile } from 'node:fs/promises'
import { delimiter, join } from 'node:path'
import { afterAll, beforeAll, expect, it, onTestFinished } from 'vitest'
import { installHoldfast } from '../../scripts/package/install.ts'
import { freePort } from '../../scripts/toolbox/ports.ts'
import { type Cluster, createAccessibleTempDir, createCluster } from '../../scripts/toolbox/postgres.ts'
import { VERSION } from '../../src/core/version.ts'
import { type Command, requireProgram } from '../../src/process/command.ts'
import { run, startDaemon } from '../../src/process/run.ts'
import { fillShop } from '../support/shop.ts'

const USER = 'nobody'
const WAIT = { timeout: 240_000, interval: 200 }

let cluster: Cluster
let dir: string
let installed: string
let holdfast: string

/** Returns a command of a user with an empty home directory, whose PATH lacks the Node of this checkout. */
function asUser(program: string, args: string[], env: Record<string, string> = {}): Command {
  const folders = (process.env['PATH'] ?? '').split(delimiter).filter((folder) => !folder.includes('node_modules'))
  const unset = { HOLDFAST_CACHE: '', HOLDFAST_WORKFLOW_BUNDLE: '', NODE_COMPILE_CACHE: '' }
  return { program, args, cwd: dir, user: USER, env: { ...unset, HOME: dir, TMPDIR: dir, PATH: folders.join(delimiter), ...env } }
}

/** Starts a long-running command until the end of the test, and waits until its output contains `text`. */
async function start(args: string[], text: string, env?: Record<string, string>): Promise<void> {
  const logFile = join(dir, `${args[0]}.log`)
  const daemon = await startDaemon(asUser(holdfast, args, env), { logFile })
  onTestFinished(() => daemon.stop({ graceMs: 60_000 }))
  const readLog = () => readFile(logFile, 'utf8')
  await Promise.race([expect.poll(readLog, WAIT).toContain(text), daemon.exited])
  expect(await readLog()).toContain(text)
}

beforeAll(async () => {
  dir = await createAccessibleTempDir('holdfast-package-')
  if (process.getuid?.() === 0) await run({ program: 'chown', args: [USER, dir] })
  holdfast = await installHoldfast(dir, { user: USER })
  installed = join(dir, 'lib/node_modules/holdfast')
  cluster = await createCluster({ dbname: 'orders' })
  await fillShop(cluster, 'orders')
}, 900_000)
afterAll(async () => {
  await cluster?.destroy()
  await rm(dir, { recursive: true, force: true })
})

it('runs without any Node on PATH', async () => {
  const bin = join(dir, 'bin')
  await symlink(requireProgram({ program: 'readlink' }), join(bin, 'readlink'))
  expect((await run(asUser(holdfast, ['--version'], { PATH: bin }))).stdout).toBe(`${VERSION}\n`)
})

it('has the locked version of every package that it loads from node_modules', async () => {
  const readJson = async (...path: string[]) => JSON.parse(await readFile(join(...path), 'utf8'))
  const lock: Record<string, { version: string; inBundle?: boolean }> = (await readJson(import.meta.dirname, '../../package-lock.json'))
    .packages
  const { dependencies } = await readJson(installed, 'package.json')
  const pinned = Object.entries(lock).filter(([path, { inBundle }]) => inBundle || path.replace('node_modules/', '') in dependencies)
  // typescript is only a peer dependency of the Qdrant client, and npm leaves it out.
  const loaded = pinned.filter(([path]) => !path.includes('typescript'))
  expect(loaded.length).toBeGreaterThan(50)
  for (const [path, { version }] of loaded) expect((await readJson(installed, path, 'package.json')).version, path).toBe(version)
})

it('compiles the workflows of a Temporal source for the replay check', async () => {
  // Like a user's project, this directory has @temporalio/workflow in its node_modules.
  await symlink(join(installed, 'node_modules'), join(dir, 'node_modules'))
  const workflowsPath = join(dir, 'workflows.ts')
  await writeFile(workflowsPath, 'export const greet = async (name: string) => name\n')
  const stdin = JSON.stringify({ workflowsPath, resultsFile: join(dir, 'results'), histories: [] })
  const node = join(installed, `node_modules/node-linux-${process.arch}/bin/node`)
  await run({ ...asUser(node, [join(installed, 'dist/replay-program.js')]), stdin })
})

it('takes a verified backup, serves the page and starts a traced worker, without webpack and swc', { timeout: 600_000 }, async () => {
  for (const name of ['webpack', '@swc']) await rm(join(installed, 'node_modules', name), { recursive: true })
  await run(asUser(holdfast, ['init', '--connection', `postgres://postgres@${cluster.address}:${cluster.port}/`]))
  const config = join(dir, 'holdfast.yaml')
  await writeFile(config, (await readFile(config, 'utf8')).replace('127.0.0.1:7233', `127.0.0.1:${await freePort()}`))
  const port = await freePort()
  await start(['up', '--port', String(port)], 'orders: the first backup is')

  // The second call uses the code cache that the first one wrote.
  for (const args of [['--verify', 'full'], []]) {
    const { stdout } = await run(asUser(holdfast, ['backup', 'orders', '--json', ...args]), { accept: [0, 3] })
    expect(JSON.parse(stdout)).toMatchObject(args.length > 0 ? { verification: { depth: 'full', ok: true } } : { source: 'orders' })
  }

  for (const path of ['/', '/sources/orders', '/api/docs/']) {
    const page = new URL(path, `http://127.0.0.1:${port}`)
    const assets = [...(await (await fetch(page)).text()).matchAll(/(?:src|href)="([^"]+\.(?:css|js|svg))"/g)]
    expect(assets.length, path).toBeGreaterThan(1)
    for (const [, asset = ''] of assets) expect((await fetch(new URL(asset, page))).status, asset).toBe(200)
  }

  await start(['worker', '--roles', 'control'], 'serving', { OTEL_EXPORTER_OTLP_ENDPOINT: `http://127.0.0.1:${await freePort()}` })
})
