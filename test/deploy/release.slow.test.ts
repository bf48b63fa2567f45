/** Builds the files of a release, and compares the SBOM and the checksums with the tarball. */
import { copyFile, mkdtemp, readFile, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, expect, it } from 'vitest'
import { packHoldfast, TARBALL_DIR_VARIABLE } from '../../scripts/package/install.ts'
import { validateSbom } from '../../scripts/package/sbom.ts'
import { writeReleaseFiles } from '../../scripts/release.ts'
import { VERSION } from '../../src/core/version.ts'
import { run } from '../../src/process/run.ts'

const TARBALL = `holdfast-${VERSION}.tgz`
const SBOM = `holdfast-${VERSION}.cdx.json`

let dir: string
let sbom: { components: { name: string; version: string }[] }
let listed: string[]

const readJson = async (...path: string[]) => JSON.parse(await readFile(join(...path), 'utf8'))

beforeAll(async () => {
  dir = await mkdtemp(join(tmpdir(), 'holdfast-release-'))
  await copyFile(await packHoldfast(process.env[TARBALL_DIR_VARIABLE] ?? dir), join(dir, TARBALL))
  await writeReleaseFiles(join(dir, TARBALL))
  sbom = await readJson(dir, SBOM)
  listed = sbom.components.map(({ name, version }) => `${name}@${version}`)
}, 900_000)
afterAll(() => rm(dir, { recursive: true, force: true }))

it('has checksums that sha256sum verifies', async () => {
  const { stdout } = await run({ program: 'sha256sum', args: ['--strict', '-c', 'SHA256SUMS'], cwd: dir, env: { LC_ALL: 'C' } })
  expect(stdout).toBe(`${TARBALL}: OK\n${SBOM}: OK\n`)
})

it.each(['zod', 'fastify', '@temporalio/interceptors-opentelemetry'])('lists %s, which is compiled into dist', async (name) => {
  const { version } = await readJson(import.meta.dirname, '../../node_modules', name, 'package.json')
  expect(listed).toContain(`${name}@${version}`)
})

it('lists every package in the node_modules of the tarball with its version', async () => {
  const { stdout } = await run({ program: 'tar', args: ['-xzvf', TARBALL, '--wildcards', '*/package.json'], cwd: dir })
  const manifests = stdout.split('\n').filter((file) => /\/node_modules\/(@[^/]+\/)?[^/]+\/package\.json$/.test(file))
  const packages = await Promise.all(manifests.map((file) => readJson(dir, file)))
  expect(packages.map(({ name }) => name)).toEqual(expect.arrayContaining(['pg', '@temporalio/client']))
  expect(packages.map(({ name, version }) => `${name}@${version}`).filter((id) => !listed.includes(id))).toEqual([])
})

it('lists the version of Swagger UI that the tarball serves', async () => {
  const script = 'package/node_modules/@fastify/swagger-ui/static/swagger-ui-bundle.js'
  await run({ program: 'tar', args: ['-xzf', TARBALL, script], cwd: dir })
  const version = /PACKAGE_VERSION:"([^"]+)"/.exec(await readFile(join(dir, script), 'utf8'))?.[1]
  expect(listed).toContain(`swagger-ui-dist@${version}`)
})

it('rejects an SBOM that does not match the CycloneDX schema', async () => {
  const invalid = { ...sbom, components: [{ type: 'library', version: '1.0.0' }] }
  await expect(validateSbom(JSON.stringify(invalid))).rejects.toThrow("must have required property 'name'")
})
