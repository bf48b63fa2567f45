import { execFileSync, spawn } from 'node:child_process'
import { createHash } from 'node:crypto'
import { once } from 'node:events'
import {
  chmodSync,
  cpSync,
  mkdirSync,
  mkdtempSync,
  readdirSync,
  readFileSync,
  rmSync,
  symlinkSync,
  writeFileSync,
} from 'node:fs'
import { createServer as createHttpServer, type Server } from 'node:http'
import { type AddressInfo, createServer, Server as NetServer } from 'node:net'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterEach, beforeEach, describe, expect, it, onTestFinished, vi } from 'vitest'
import { openRelease } from '../../../../scripts/toolbox/debian-release.ts'
import { ensureForFastTests, ensureForSlowTests, ensureToolbox } from '../../../../scripts/toolbox/ensure.ts'
import { findProgram, lookUpProgram } from '../../../../scripts/toolbox/find.ts'
import { freePort, freePortOn, reservePort } from '../../../../scripts/toolbox/ports.ts'
import { ENGINES, QUICKSTART_PROGRAMS, PROGRAMS } from '../../../../scripts/toolbox/programs.ts'
import { createCluster, postgresCommand } from '../../../../scripts/toolbox/postgres.ts'
import { installWithFallbacks } from '../../../../scripts/toolbox/install-fallbacks.ts'
import type { ToolboxOrigins } from '../../../../scripts/toolbox/pinned-programs.ts'
import { startTemporal } from '../../../../scripts/toolbox/temporal.ts'
import { isGroupAlive } from '../../../../src/util/process/launch.ts'
import { run } from '../../../../src/util/process/run.ts'
import { pinnedBin } from '../../../../src/util/programs/install-pinned.ts'

let folder: string
const before = { PATH: process.env.PATH, HOLDFAST_CACHE: process.env.HOLDFAST_CACHE }
beforeEach(() => {
  folder = mkdtempSync(join(tmpdir(), 'holdfast-toolbox-'))
})
afterEach(() => {
  process.env.PATH = before.PATH
  if (before.HOLDFAST_CACHE === undefined) delete process.env.HOLDFAST_CACHE
  else process.env.HOLDFAST_CACHE = before.HOLDFAST_CACHE
  rmSync(folder, { recursive: true })
})

function program(name: string, text = '#!/bin/sh\n'): string {
  mkdirSync(join(folder, 'bin'), { recursive: true })
  const path = join(folder, 'bin', name)
  writeFileSync(path, text)
  chmodSync(path, 0o755)
  return path
}

describe('finding a program', () => {
  it('searches PATH first, then the cache', () => {
    process.env.HOLDFAST_CACHE = folder
    const cached = program('some-tool')
    expect(findProgram('some-tool')).toBe(cached)
    const onPath = join(folder, 'path', 'some-tool')
    cpSync(join(folder, 'bin'), join(folder, 'path'), { recursive: true })
    process.env.PATH = join(folder, 'path')
    expect(findProgram('some-tool')).toBe(onPath)
  })

  it('ignores a cached program with the wrong version', () => {
    process.env.PATH = folder
    process.env.HOLDFAST_CACHE = folder
    program('temporal')
    expect(lookUpProgram('temporal')).toBeUndefined()
  })

  it('names the install command if the program is missing', () => {
    process.env.PATH = folder
    process.env.HOLDFAST_CACHE = folder
    expect(() => findProgram('versitygw')).toThrow(
      expect.objectContaining({
        code: 'TOOL_MISSING',
        object: 'versitygw',
        next: 'npm run toolbox -- versitygw',
      }),
    )
    expect(() => findProgram('age')).toThrow(
      expect.objectContaining({ next: expect.stringContaining('apt-get install --no-install-recommends age') }),
    )
  })

  it('skips the Debian pg_wrapper', () => {
    const wrapper = program('pg_wrapper')
    symlinkSync(wrapper, join(folder, 'bin', 'pg_something'))
    process.env.PATH = join(folder, 'bin')
    expect(lookUpProgram('pg_something')).toBeUndefined()
  })

  it('has exactly one install command for each program', () => {
    const names = PROGRAMS.map(({ name }) => name)
    expect(new Set(names).size).toBe(names.length)
    expect(PROGRAMS.filter(({ install }) => !/^(apt-get install|npm run toolbox) /.test(install))).toEqual([])
  })
})

describe('a user who cannot install packages', () => {
  const lines: string[] = []
  const progress = (line: string) => void lines.push(line)
  const have = (programs: typeof QUICKSTART_PROGRAMS) => programs.forEach(({ name }) => void program(name))
  beforeEach(() => {
    lines.length = 0
    // With apt-get missing from PATH, even root cannot install packages.
    process.env.PATH = join(folder, 'bin')
    process.env.HOLDFAST_CACHE = folder
  })

  it('is told which programs are missing, how to install them, and that their tests are skipped', async () => {
    have(PROGRAMS.filter(({ name }) => !['redis-cli', 'falkordb-check-rdb', 'postgres-18'].includes(name)))
    expect(await ensureForSlowTests({ progress })).toEqual(lines)
    expect(lines).toEqual([
      expect.stringMatching(/install redis-cli: .*; .*skipped.*apt-get install --no-install-recommends redis-tools$/),
      expect.stringMatching(/install falkordb-check-rdb: .*Debian on an x86-64 processor; .*skipped/),
      expect.stringMatching(/install postgres-18: .* Debian; .*skipped$/),
    ])
  })

  it('cannot run the fast suite without an engine, because that suite skips nothing', async () => {
    have(PROGRAMS.filter(({ name }) => name !== 'redis-cli'))
    await expect(ensureForFastTests({ progress })).rejects.toMatchObject({
      next: expect.stringContaining('redis-tools'),
    })
  })

  it('can run the fast suite without the programs of the slow suite', async () => {
    have(PROGRAMS.filter(({ name }) => !['versitygw', 'postgres-18', 'promtool', 'vault'].includes(name)))
    await ensureForFastTests({ progress })
    expect(lines).toEqual([])
  })

  it('cannot run the slow suite if a core program such as zstd is missing', async () => {
    have([...QUICKSTART_PROGRAMS, ...ENGINES].filter(({ name }) => name !== 'zstd'))
    await expect(ensureForSlowTests({ progress })).rejects.toMatchObject({
      code: 'TOOL_MISSING',
      next: expect.stringContaining('zstd'),
    })
  })
})

describe('a free port', () => {
  it('is never returned twice', async () => {
    const ports = await Promise.all(Array.from({ length: 50 }, () => freePort()))
    expect(new Set(ports).size).toBe(50)
  })

  it('has no listener on any of the requested addresses', async () => {
    const next = await freePort()
    // These ports are not reserved, so the addresses are ones that no other test uses.
    const servers = await Promise.all([next + 1, next + 2].map((port, index) => listen(port, `127.0.0.${index + 202}`)))
    expect(await freePortOn(['127.0.0.202', '127.0.0.203'])).toBeGreaterThan(next + 2)
    for (const server of servers) server.close()
  })

  it('stays reserved until its process exits, even without a listener', async () => {
    const first = (await freePort()) + 1
    const program = `import { reservePort } from '${new URL('../../../../scripts/toolbox/ports.ts', import.meta.url)}'
      let port = ${first}
      while (!(await reservePort(port))) port++
      console.log(String(port))
      process.stdin.resume()`
    const other = spawn(process.execPath, ['--input-type=module', '-e', program], {
      stdio: ['pipe', 'pipe', 'inherit'],
    })
    const next = Number(String((await once(other.stdout, 'data'))[0]))
    try {
      expect(await reservePort(next)).toBe(false)
      expect(await freePort()).not.toBe(next)
    } finally {
      other.stdin.end()
      await once(other, 'exit')
    }
    expect(await reservePort(next)).toBe(true)
  })

  it('is not probed while it is reserved, because its owner may be about to listen on it', async () => {
    const reserved = (await freePort()) + 1
    await reservePort(reserved)
    const listen = vi.spyOn(NetServer.prototype, 'listen')
    onTestFinished(() => listen.mockRestore())
    const port = await freePort()
    const wasBound = (port: number) =>
      listen.mock.calls.some(([options]) => (options as { port?: number }).port === port)
    expect([wasBound(port), wasBound(reserved)]).toEqual([true, false])
  })

  it('cannot be requested for an address that this machine does not have', async () => {
    await expect(freePort('192.0.2.1')).rejects.toMatchObject({
      code: 'NOT_FOUND',
      next: expect.stringContaining('ip address'),
    })
  })
})

function listen(port: number, host: string): Promise<{ close(): void }> {
  return new Promise((resolve, reject) => {
    const server = createServer()
    server.once('error', reject)
    server.listen(port, host, () => resolve(server))
  })
}

describe('a prebuilt program', () => {
  let server: Server
  let release: (path: string) => ToolboxOrigins['release']
  beforeEach(async () => {
    process.env.HOLDFAST_CACHE = join(folder, 'cache')
    program('some-tool', '#!/bin/sh\necho of the release\n')
    execFileSync('tar', ['-czf', join(folder, 'archive.tar.gz'), '-C', folder, 'bin/some-tool'])
    const archive = readFileSync(join(folder, 'archive.tar.gz'))
    let requests = 0
    server = createHttpServer((request, response) => {
      if (request.url === '/here') response.end(archive)
      else if (request.url === '/third-time') response.writeHead(++requests < 3 ? 503 : 200).end(archive)
      else if (request.url === '/other') response.end('another file')
      else if (request.url !== '/silent') response.writeHead(404).end()
    })
    await new Promise<void>((resolve) => server.listen(0, '127.0.0.1', resolve))
    const sha256 = createHash('sha256').update(archive).digest('hex')
    release = (path) => ({ url: `http://127.0.0.1:${(server.address() as AddressInfo).port}${path}`, sha256 })
  })
  afterEach(() => {
    server.closeAllConnections()
    server.close()
  })
  const install = async (from: ToolboxOrigins) => {
    await installWithFallbacks('some-tool', from, { progress: () => {} })
    return execFileSync(join(pinnedBin(from), 'some-tool'), { encoding: 'utf8' })
  }

  it('is installed from its upstream release if that is reachable', async () => {
    program('go', '#!/bin/sh\nexit 1\n')
    process.env.PATH = `${join(folder, 'bin')}:${before.PATH}`
    expect(await install({ release: release('/here'), go: 'example.com/some-tool@v1' })).toBe('of the release\n')
  })

  it('is downloaded again after a failure', async () => {
    const from = { pinned: { release: release('/third-time') } }
    await ensureToolbox({ only: [{ name: 'some-tool', from, install: '' }], progress: () => {} })
    expect(lookUpProgram('some-tool')).toBeDefined()
  })

  it.each(['/missing', '/other', '/silent'])('is built with Go if the release is unavailable: %s', async (path) => {
    program('go', '#!/bin/sh\nmkdir -p "$GOBIN" && printf "#!/bin/sh\\necho built $2\\n" > "$GOBIN/some-tool"\n')
    process.env.PATH = `${join(folder, 'bin')}:${before.PATH}`
    expect(await install({ release: release(path), go: 'example.com/some-tool@v1' })).toBe(
      'built example.com/some-tool@v1\n',
    )
  })

  it('is installed from conda-forge, pinned by digest, if the release is unavailable', async () => {
    program(
      'micromamba',
      '#!/bin/sh\nfor last; do :; done\nmkdir "$CONDA_PKGS_DIRS"\necho "echo \'$last\'" > "$CONDA_PKGS_DIRS/some-tool"\n',
    )
    program('go', '#!/bin/sh\nexit 1\n')
    process.env.PATH = `${join(folder, 'bin')}:${before.PATH}`
    const conda = { name: 'some-package==1', sha256: 'abc' }
    expect(await install({ release: release('/missing'), conda })).toBe('some-package==1[sha256=abc]\n')
  })

  it('that cannot be installed is reported with each failed method and the next step', async () => {
    process.env.PATH = folder
    await expect(
      install({ release: release('/missing'), conda: { name: 'some-package==1', sha256: 'abc' } }),
    ).rejects.toMatchObject({
      code: 'TOOL_MISSING',
      message: expect.stringMatching(/some-tool.*HTTP status 404.*none of micromamba, mamba, conda is on PATH/),
      next: expect.stringMatching(/\/missing.*; or: install micromamba, and repeat the command/),
    })
    expect(readdirSync(join(folder, 'cache'))).toEqual(['bin'])
  })
})

it('opening another Debian release fails with a next step if no mirror is configured', async () => {
  program('apt-get')
  process.env.PATH = `${join(folder, 'bin')}:${before.PATH}`
  await expect(openRelease('trixie', join(folder, 'apt'))).rejects.toMatchObject({
    code: 'TOOL_MISSING',
    message: expect.stringContaining('No Debian mirror'),
    next: expect.stringMatching(/sources\.list.*apt-get update/),
  })
})

describe.each([
  { version: '15-security', major: 15 },
  { version: 17, major: 17 },
  { version: 18, major: 18 },
] as const)('PostgreSQL $version installed next to the system version', ({ version, major }) => {
  it.skipIf(!lookUpProgram(`postgres-${version}`))('has its own server and client programs', async () => {
    const cluster = await createCluster({ version, dbname: 'shop' })
    try {
      await cluster.query('create extension amcheck; create table item as select generate_series(1, 3) as id', 'shop')
      const args = ['-h', cluster.address, '-p', String(cluster.port), '-U', cluster.user, '-t', 'item', 'shop']
      const { stdout } = await run(postgresCommand('pg_dump', args, {}, cluster.binDir))
      for (const who of ['database', 'pg_dump'])
        expect(stdout).toMatch(new RegExp(`^-- Dumped (from|by) ${who} version ${major}\\.`, 'm'))
      expect(stdout).toContain('1\n2\n3\n')
    } finally {
      await cluster.destroy()
    }
  })
})

describe('a local Temporal server', () => {
  it('starts with search attributes, restarts on the same file and port, and leaves no process', async () => {
    const dbFile = join(folder, 'temporal.db')
    const server = await startTemporal({ dbFile, ui: true, searchAttributes: { HoldfastSource: 'Keyword' } })
    expect((await fetch(server.uiUrl ?? '')).status).toBe(200)
    await server.stop()
    const port = Number(server.address.split(':')[1])
    const again = await startTemporal({ dbFile, port })
    expect(again.address).toBe(server.address)
    expect(again.uiUrl).toBeUndefined()
    await again.stop()
    expect([server, again].map(({ pid }) => isGroupAlive(pid))).toEqual([false, false])
  })

  it('reports the reason if it cannot start', async () => {
    await expect(startTemporal({ dbFile: join(folder, 'none', 'temporal.db') })).rejects.toMatchObject({
      code: 'TEMPORAL_UNREACHABLE',
      message: expect.stringContaining('no such file or directory'),
    })
  })
})
