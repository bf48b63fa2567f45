/**
 * `npm run release`: writes the archives, the Debian packages, the SBOM and their checksums to the folder `release`.
 * Publishes nothing. With `--native`, builds only for this machine's processor.
 */
import { hash } from 'node:crypto'
import { mkdir, readFile, rm, writeFile } from 'node:fs/promises'
import { basename, join } from 'node:path'
import { parseArgs } from 'node:util'
import { VERSION } from '../src/core/version.ts'
import { findProgram } from '../src/util/process/command.ts'
import { run } from '../src/util/process/run.ts'
import { buildPackages } from './package/archive.ts'
import { ARCHITECTURES, type Architecture, ROOT } from './package/libraries.ts'
import { validateSbom } from './package/sbom.ts'

/**
 * Writes the files of a release into `dir`, with `SHA256SUMS` in the format of `sha256sum`. Without `dpkg-deb`, no
 * Debian packages are built.
 *
 * @returns The paths of all files.
 * @throws If the SBOM does not match the CycloneDX schema.
 */
export async function writeRelease(dir: string, architectures: readonly Architecture[]): Promise<string[]> {
  const packages = await buildPackages(dir, {
    architectures,
    hasDebianPackages: findProgram({ program: 'dpkg-deb' }) !== undefined,
  })

  // The SBOM comes from an archive, because another build may have replaced `dist`.
  const { stdout: sbom } = await run({
    program: 'tar',
    args: ['--occurrence', '-xzOf', packages[0] ?? '', 'holdfast/dist/sbom.cdx.json'],
  })
  await validateSbom(sbom)
  const sbomFile = join(dir, `holdfast-${VERSION}.cdx.json`)
  await writeFile(sbomFile, sbom)

  const files = [...packages, sbomFile]
  const lines = await Promise.all(
    files.map(async (file) => `${hash('sha256', await readFile(file))}  ${basename(file)}\n`),
  )
  const checksumFile = join(dir, 'SHA256SUMS')
  await writeFile(checksumFile, lines.join(''))
  return [...files, checksumFile]
}

if (import.meta.main) {
  const { values } = parseArgs({ options: { native: { type: 'boolean' } } })
  const dir = join(ROOT, 'release')
  await rm(dir, { recursive: true, force: true })
  await mkdir(dir)
  process.stderr.write('building the release, which takes a minute or two\n')
  const files = await writeRelease(dir, (values.native ? [process.arch] : Object.keys(ARCHITECTURES)) as Architecture[])
  process.stdout.write(`${files.join('\n')}\n`)
  if (!files.some((file) => file.endsWith('.deb')))
    process.stderr.write('No Debian package was built, because dpkg-deb is not installed\n')
}
