/** Builds programs from Go modules, with the system's Go or with Go from conda-forge. */
import { glob, mkdir } from 'node:fs/promises'
import { join } from 'node:path'
import { HoldfastError } from '../../src/core/errors.ts'
import { run } from '../../src/process/run.ts'
import { unpackConda } from './conda.ts'
import { isExecutable, lookUpProgram } from './find.ts'

/** The conda-forge package of the Go toolchain, which is downloaded if Go is not installed. */
const GO = { name: 'go==1.26.3', sha256: '79ca91d63d14f0eb151a6e3e199b880e277e8485083f7001321b6c3178f877da' }

/** Builds the module and returns the program's path. The build's downloads and cache are also stored in `folder`. */
export async function buildWithGo(name: string, module: string, folder: string, signal?: AbortSignal): Promise<string> {
  const go =
    lookUpProgram('go') ?? ['/usr/local/go/bin/go', '/usr/lib/go/bin/go'].find(isExecutable) ?? (await fetchGoFromConda(folder, signal))
  const env = {
    GOBIN: join(folder, 'bin'),
    GOPATH: join(folder, 'path'),
    GOCACHE: join(folder, 'cache'),
    GOTMPDIR: join(folder, 'tmp'),
    CGO_ENABLED: '0',
    // Go makes downloaded modules read-only by default, which would prevent their removal.
    GOFLAGS: [process.env.GOFLAGS, '-modcacherw'].filter(Boolean).join(' '),
  }
  await mkdir(env.GOTMPDIR, { recursive: true })
  await run({ program: go, args: ['install', module], env, cwd: folder }, { signal })
  return join(env.GOBIN, name)
}

async function fetchGoFromConda(folder: string, signal?: AbortSignal): Promise<string> {
  await unpackConda(GO, folder, signal)
  for await (const path of glob('packages/**/go/bin/go', { cwd: folder })) return join(folder, path)
  throw new HoldfastError('TOOL_MISSING', `there is no program go in ${GO.name}`, { object: 'go', next: 'install Go 1.26 or later' })
}
