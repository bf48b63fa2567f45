/** Tests the installation of age and zstd by a user who is not root, from the system's Debian mirror. */
import { execFile } from 'node:child_process'
import { chmod, mkdir, mkdtemp, readdir, rm, symlink, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { promisify } from 'node:util'
import { afterEach, beforeEach, expect, it } from 'vitest'
import { requireProgram } from '../../../../src/util/process/command.ts'

const SRC = join(import.meta.dirname, '../../../../src')
/**
 * The child process gives up root after it has loaded its modules, because another user may not be able to read the
 * checkout.
 */
const INSTALL_AND_RUN = `
  import { ensureBackupPrograms } from '${SRC}/util/programs/required-programs.ts'
  import { run } from '${SRC}/util/process/run.ts'
  if (process.getuid() === 0) { process.setgid(65534); process.setuid(65534) }
  await ensureBackupPrograms().catch(({ code, next }) => { console.log(code, next); process.exit() })
  console.log((await run({ program: 'age-keygen', args: [] })).stdout, (await run({ program: 'zstd', args: ['-V'] })).stdout)`

let dir: string
beforeEach(async () => {
  dir = await mkdtemp(join(tmpdir(), 'holdfast-programs-'))
  await chmod(dir, 0o777)
  await mkdir(join(dir, 'path'))
})
afterEach(() => rm(dir, { recursive: true }))

async function installWith(programs: string[], variables = {}) {
  for (const program of programs) await symlink(requireProgram({ program }), join(dir, 'path', program))
  const env = { ...process.env, ...variables, PATH: join(dir, 'path'), HOLDFAST_CACHE: join(dir, 'cache') }
  return (
    await promisify(execFile)(process.execPath, ['--input-type=module', '-e', INSTALL_AND_RUN], { env, cwd: dir })
  ).stdout
}

it('unpacks age and zstd without root, and later commands find them without a change to PATH', async () => {
  expect(await installWith(['setpriv', 'apt-get', 'dpkg-deb', 'tar'])).toMatch(/AGE-SECRET-KEY-1.*Zstandard/s)
  expect(await readdir(join(dir, 'cache'))).toEqual(['bin'])
})

it('downloads its own package lists if the system has none', async () => {
  await writeFile(join(dir, 'apt.conf'), `Dir::State::Lists "${dir}/path";`)
  // apt-key, which verifies the lists, is a shell script.
  const aptKeyPrograms = [
    'apt-config',
    'gpgv',
    'cat',
    'chmod',
    'cp',
    'cut',
    'find',
    'id',
    'mktemp',
    'readlink',
    'rm',
    'sed',
    'sort',
    'touch',
  ]
  const output = await installWith(['setpriv', 'apt-get', 'dpkg-deb', 'tar', ...aptKeyPrograms], {
    APT_CONFIG: join(dir, 'apt.conf'),
  })
  expect(output).toMatch(/AGE-SECRET-KEY-1.*Zstandard/s)
})

it('names the packages to install if apt is missing', async () => {
  expect(await installWith(['setpriv'])).toMatch(/^TOOL_MISSING .*sudo apt-get install age zstd/)
})
