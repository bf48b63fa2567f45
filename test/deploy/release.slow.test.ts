/** Builds the files of a release, and compares the SBOM and the checksums with their contents. */
import { globSync } from 'node:fs'
import { mkdtemp, readFile, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, expect, it } from 'vitest'
import { validateSbom } from '../../scripts/package/sbom.ts'
import { writeRelease } from '../../scripts/release.ts'
import { VERSION } from '../../src/core/version.ts'
import { run } from '../../src/util/process/run.ts'

const TARBALL = `holdfast-${VERSION}-linux-arm64.tar.gz`
const PACKAGE = `holdfast_${VERSION}_arm64.deb`
const SBOM = `holdfast-${VERSION}.cdx.json`

let dir: string
let sbom: { components: { name: string; version: string }[] }
let listed: string[]

const readJson = async (...path: string[]) => JSON.parse(await readFile(join(...path), 'utf8'))

beforeAll(async () => {
  dir = await mkdtemp(join(tmpdir(), 'holdfast-release-'))
  // package.slow.test.ts runs the archive of this machine. On x86-64, this one needs the downloads for another
  // processor.
  await writeRelease(dir, ['arm64'])
  sbom = await readJson(dir, SBOM)
  listed = sbom.components.map(({ name, version }) => `${name}@${version}`)
}, 900_000)
afterAll(() => rm(dir, { recursive: true, force: true }))

it('has checksums that sha256sum verifies', async () => {
  const { stdout } = await run({
    program: 'sha256sum',
    args: ['--strict', '-c', 'SHA256SUMS'],
    cwd: dir,
    env: { LC_ALL: 'C' },
  })
  expect(stdout).toBe(`${TARBALL}: OK\n${PACKAGE}: OK\n${SBOM}: OK\n`)
})

it('has a Debian package with the command, and with native code only for its processor', async () => {
  const dpkg = async (...args: string[]) => (await run({ program: 'dpkg-deb', args, cwd: dir })).stdout
  expect((await dpkg('--field', PACKAGE, 'Depends')).trim().split(', ')).toEqual(
    expect.arrayContaining(['age', 'bubblewrap', 'zstd']),
  )
  await dpkg('--extract', PACKAGE, 'root')
  expect(await readFile(join(dir, 'root/usr/bin/holdfast'), 'utf8')).toContain('The `holdfast` command')

  // The field e_machine of an ELF header is 183 for arm64.
  const native = globSync('root/usr/lib/holdfast/**/{*.node,bin/node}', { cwd: dir })
  const machines = await Promise.all(native.map(async (file) => (await readFile(join(dir, file))).readUInt16LE(18)))
  expect(machines).toEqual([183, 183, 183, 183])
})

it.each(['zod', 'fastify', '@temporalio/interceptors-opentelemetry'])(
  'lists %s, which is compiled into dist',
  async (name) => {
    const { version } = await readJson(import.meta.dirname, '../../node_modules', name, 'package.json')
    expect(listed).toContain(`${name}@${version}`)
  },
)

it('lists every package in the node_modules of the tarball with its version', async () => {
  const { stdout } = await run({ program: 'tar', args: ['-xzvf', TARBALL, '--wildcards', '*/package.json'], cwd: dir })
  const manifests = stdout.split('\n').filter((file) => /\/node_modules\/(@[^/]+\/)?[^/]+\/package\.json$/.test(file))
  const packages = await Promise.all(manifests.map((file) => readJson(dir, file)))
  expect(packages.map(({ name }) => name)).toEqual(expect.arrayContaining(['pg', '@temporalio/client']))
  expect(packages.map(({ name, version }) => `${name}@${version}`).filter((id) => !listed.includes(id))).toEqual([])
})

it('lists the version of Swagger UI that the tarball serves', async () => {
  const script = 'holdfast/node_modules/@fastify/swagger-ui/static/swagger-ui-bundle.js'
  await run({ program: 'tar', args: ['-xzf', TARBALL, script], cwd: dir })
  const version = /PACKAGE_VERSION:"([^"]+)"/.exec(await readFile(join(dir, script), 'utf8'))?.[1]
  expect(listed).toContain(`swagger-ui-dist@${version}`)
})

it('rejects an SBOM that does not match the CycloneDX schema', async () => {
  const invalid = { ...sbom, components: [{ type: 'library', version: '1.0.0' }] }
  await expect(validateSbom(JSON.stringify(invalid))).rejects.toThrow("must have required property 'name'")
})
