/** Builds the archive and the Debian package of a release. Both contain the same folder, which has its own Node. */
import { hash } from 'node:crypto'
import { existsSync, globSync } from 'node:fs'
import { cp, mkdir, mkdtemp, readFile, rename, rm, symlink, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { dirname, join, relative } from 'node:path'
import { VERSION } from '../../src/core/version.ts'
import { withLock } from '../../src/util/process/lock.mjs'
import { run } from '../../src/util/process/run.ts'
import {
  ARCHITECTURES,
  type Architecture,
  getCompiledLibraryPath,
  isUnusedPath,
  LOCKED,
  listCopiedPackages,
  ROOT,
  SINGLE_FILE_LIBRARIES,
} from './libraries.ts'

export const getArchiveName = (architecture: Architecture): string => `holdfast-${VERSION}-linux-${architecture}.tar.gz`

interface ReleaseOptions {
  architectures: readonly Architecture[]
  /** If true, also builds the Debian packages, which needs `dpkg-deb`. */
  hasDebianPackages?: boolean
  signal?: AbortSignal
}

/** Compiles the sources, and writes the archives and packages into the folder `into`. Returns their paths. */
export async function buildPackages(
  into: string,
  { architectures, hasDebianPackages, signal }: ReleaseOptions,
): Promise<string[]> {
  const files: string[] = []
  // Every build writes to the same folder of the checkout.
  await withLock(`build ${ROOT}`, async () => {
    await run({ program: process.execPath, args: [join(import.meta.dirname, 'build.ts')] }, { signal })
    for (const architecture of architectures) {
      const work = await mkdtemp(join(tmpdir(), 'holdfast-release-'))
      try {
        await assemble(work, architecture, signal)
        files.push(await writeArchive(work, join(into, getArchiveName(architecture)), signal))
        if (hasDebianPackages) files.push(await writeDebianPackage(work, into, architecture, signal))
      } finally {
        await rm(work, { recursive: true, force: true })
      }
    }
  })
  return files
}

/** Fills the folder `holdfast` in `work` with a complete installation. */
async function assemble(work: string, architecture: Architecture, signal?: AbortSignal): Promise<void> {
  const target = join(work, 'holdfast')

  // The compiled code reads its assets from their places in the sources, and messages refer to the manual.
  const patterns = [
    'dist/*.*',
    'src/**/*.*',
    'docs/{,drivers/}*.md',
    'scripts/holdfast',
    'LICENSE',
    'README.md',
    'CHANGELOG.md',
  ]
  for (const file of globSync(patterns, { cwd: ROOT }).filter((name) => !/\.m?ts$/.test(name)))
    await cp(join(ROOT, file), join(target, file))
  await writeFile(
    join(target, 'package.json'),
    `${JSON.stringify({ name: 'holdfast', version: VERSION, type: 'module' })}\n`,
  )
  await mkdir(join(target, 'bin'))
  await symlink('../scripts/holdfast', join(target, 'bin/holdfast'))

  for (const name of SINGLE_FILE_LIBRARIES) {
    const folder = `node_modules/${name}`
    await cp(getCompiledLibraryPath(name), join(target, folder, 'index.js'))
    await writeFile(
      join(target, folder, 'package.json'),
      `${JSON.stringify({ name, version: LOCKED[folder]?.version })}\n`,
    )
  }
  for (const folder of listCopiedPackages(architecture)) {
    const name = folder.split('node_modules/').at(-1) ?? ''
    const source = existsSync(join(ROOT, folder))
      ? join(ROOT, folder)
      : await downloadPackage(name, folder, work, signal)
    const filter = (path: string) => path === source || !isUnusedPath(name, relative(source, path), architecture)
    await cp(source, join(target, folder), { recursive: true, filter })
  }

  // The folders that held only types and documentation are empty now. The modes must not depend on the builder's umask.
  await run({ program: 'find', args: [target, '-type', 'd', '-empty', '-delete'] })
  await run({ program: 'chmod', args: ['-R', 'u=rwX,go=rX', target] })
}

/** Downloads a package that npm has not installed, because it is for another processor. Returns its unpacked folder. */
async function downloadPackage(name: string, folder: string, work: string, signal?: AbortSignal): Promise<string> {
  const { version, integrity } = LOCKED[folder] ?? {}
  const dir = await mkdtemp(join(work, 'download-'))
  const { stdout } = await run(
    { program: 'npm', args: ['pack', '--silent', '--prefer-offline', `${name}@${version}`], cwd: dir },
    { signal },
  )
  const tarball = join(dir, stdout.trim())
  const found = `sha512-${hash('sha512', await readFile(tarball), 'base64')}`
  if (found !== integrity)
    throw new Error(`${name}@${version} has the checksum ${found}, but package-lock.json has ${integrity ?? 'none'}`)
  await run({ program: 'tar', args: ['--extract', '--strip-components=1', '--file', tarball], cwd: dir }, { signal })
  await rm(tarball)
  return dir
}

async function writeArchive(work: string, file: string, signal?: AbortSignal): Promise<string> {
  const options = ['--create', '--gzip', '--sort=name', '--owner=0', '--group=0', '--numeric-owner']
  // A file with the final name is always complete.
  await run(
    { program: 'tar', args: [...options, '--file', `${file}.part`, '--directory', work, 'holdfast'] },
    { signal },
  )
  await rename(`${file}.part`, file)
  return file
}

/**
 * Moves the installation in `work` into a Debian package. The package has no scripts, so installing it starts and stops
 * nothing.
 *
 * @see https://www.debian.org/doc/debian-policy/ch-controlfields.html
 */
async function writeDebianPackage(
  work: string,
  into: string,
  architecture: Architecture,
  signal?: AbortSignal,
): Promise<string> {
  const root = join(work, 'debian')
  const place = async (path: string) => {
    await mkdir(dirname(join(root, path)), { recursive: true })
    return join(root, path)
  }
  await rename(join(work, 'holdfast'), await place('usr/lib/holdfast'))
  await symlink('../lib/holdfast/scripts/holdfast', await place('usr/bin/holdfast'))
  await cp(join(ROOT, 'LICENSE'), await place('usr/share/doc/holdfast/copyright'))

  const { debian } = ARCHITECTURES[architecture]
  const { stdout: size } = await run({ program: 'du', args: ['-sk', root] })
  const control = [
    'Package: holdfast',
    `Version: ${VERSION}`,
    `Architecture: ${debian}`,
    'Maintainer: The Holdfast authors <holdfast@example.invalid>',
    `Installed-Size: ${Number.parseInt(size, 10)}`,
    'Depends: age, bubblewrap, ca-certificates, libc6 (>= 2.28), libgcc-s1, libstdc++6, zstd',
    'Suggests: postgresql, pgbackrest',
    'Section: admin',
    'Priority: optional',
    'Description: backup and disaster recovery for PostgreSQL and the systems around it',
    ' A backup counts once a restore of it was verified. A failover counts once the',
    ' new primary accepts writes and the old one no longer can.',
  ]
  await writeFile(await place('DEBIAN/control'), `${control.join('\n')}\n`)
  await run({ program: 'chmod', args: ['-R', 'u=rwX,go=rX', root] })

  const file = join(into, `holdfast_${VERSION}_${debian}.deb`)
  await run({ program: 'dpkg-deb', args: ['--build', '--root-owner-group', '-Zgzip', '-z6', root, file] }, { signal })
  return file
}
