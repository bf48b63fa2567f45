/** `npm run release`: writes the tarball, its SBOM and their checksums to the folder `release`. Publishes nothing. */
import { hash } from 'node:crypto'
import { mkdir, readFile, rm, writeFile } from 'node:fs/promises'
import { basename, dirname, join } from 'node:path'
import { run } from '../src/process/run.ts'
import { packHoldfast } from './package/install.ts'
import { validateSbom } from './package/sbom.ts'

/**
 * Writes two files next to a tarball: its SBOM, as `holdfast-VERSION.cdx.json`, and `SHA256SUMS` in the format of `sha256sum`.
 *
 * @returns The paths of the tarball and the two files.
 * @throws If the SBOM does not match the CycloneDX schema.
 */
export async function writeReleaseFiles(tarball: string): Promise<string[]> {
  // The SBOM comes from the tarball, because another build may have replaced `dist`.
  const { stdout: sbom } = await run({ program: 'tar', args: ['-xzOf', tarball, 'package/dist/sbom.cdx.json'] })
  await validateSbom(sbom)
  const sbomFile = tarball.replace(/\.tgz$/, '.cdx.json')
  await writeFile(sbomFile, sbom)

  const files = [tarball, sbomFile]
  const lines = await Promise.all(files.map(async (file) => `${hash('sha256', await readFile(file))}  ${basename(file)}\n`))
  const checksumFile = join(dirname(tarball), 'SHA256SUMS')
  await writeFile(checksumFile, lines.join(''))
  return [...files, checksumFile]
}

if (import.meta.main) {
  const dir = join(import.meta.dirname, '..', 'release')
  await rm(dir, { recursive: true, force: true })
  await mkdir(dir)
  process.stderr.write('building the package, which takes a minute or two\n')
  process.stdout.write(`${(await writeReleaseFiles(await packHoldfast(dir))).join('\n')}\n`)
}
