/** Creates and validates the CycloneDX software bill of materials (SBOM) of a release. */
import { readFile } from 'node:fs/promises'
import { join } from 'node:path'
import type { Version } from '@cyclonedx/cyclonedx-library/Spec'
import { JsonStrictValidator } from '@cyclonedx/cyclonedx-library/Validation'
import { run } from '../../src/util/process/run.ts'

interface Component {
  'bom-ref': string
  scope?: string
  properties?: { name: string }[]
}

/** The fields of a CycloneDX document that this module changes. */
export interface Sbom {
  serialNumber?: string
  metadata: { component: Component }
  components: Component[]
  dependencies: { ref: string; dependsOn: string[] }[]
}

/**
 * Returns the SBOM as JSON. The same lock file, sources and version of npm always give the same text.
 *
 * @param folders - The packages that have code in the release, as keys of the lock file, such as
 *   `node_modules/fastify`.
 */
export async function createSbom(root: string, folders: readonly string[]): Promise<string> {
  const args = [
    'sbom',
    '--sbom-format=cyclonedx',
    '--sbom-type=application',
    '--package-lock-only',
    '--include=dev',
    '--include=optional',
  ]
  const { stdout } = await run({ program: 'npm', args, cwd: root }, { maxOutputBytes: 64 * 1024 * 1024 })
  const { serialNumber: _, metadata, components, dependencies, ...header }: Sbom = JSON.parse(stdout)

  const lock: { packages: Record<string, { name?: string; version: string }> } = JSON.parse(
    await readFile(join(root, 'package-lock.json'), 'utf8'),
  )
  const shipped = new Set<string>()
  for (const [folder, { name = folder.split('node_modules/').at(-1), version }] of Object.entries(lock.packages))
    if (folder === '' || folders.includes(folder)) shipped.add(`${name}@${version}`)
  // Older versions of npm list a package once for each of its folders.
  const selectShipped = <T>(items: T[], getRef: (item: T) => string): T[] => [
    ...new Map(items.filter((item) => shipped.has(getRef(item))).map((item) => [getRef(item), item])).values(),
  ]

  const sbom: Sbom = {
    ...header,
    // npm names the package after the folder of the checkout.
    metadata: { component: { ...metadata.component, ...{ name: lock.packages['']?.name } } },
    components: selectShipped(components, (component) => component['bom-ref']).map(markAsProduction),
    dependencies: selectShipped(dependencies, ({ ref }) => ref).map(({ ref, dependsOn }) => ({
      ref,
      dependsOn: selectShipped(dependsOn, String),
    })),
  }
  await addSwaggerUi(sbom, root)
  return `${JSON.stringify(sbom, null, 2)}\n`
}

/** Adds Swagger UI. The Fastify plugin contains a copy of it, so the lock file does not list it. */
async function addSwaggerUi(sbom: Sbom, root: string): Promise<void> {
  const name = 'swagger-ui-dist'
  const plugin = JSON.parse(await readFile(join(root, 'node_modules/@fastify/swagger-ui/package.json'), 'utf8'))
  const version: string = plugin.devDependencies[name]
  const ref = `${name}@${version}`
  const details = {
    type: 'library',
    name,
    version,
    purl: `pkg:npm/${ref}`,
    licenses: [{ license: { id: 'Apache-2.0' } }],
  }
  sbom.components.push({ 'bom-ref': ref, scope: 'required', ...details })
  sbom.dependencies.find((node) => node.ref === `${plugin.name}@${plugin.version}`)?.dependsOn.push(ref)
  sbom.dependencies.push({ ref, dependsOn: [] })
}

/** Throws if `json` does not match the CycloneDX schema of the version that it declares. */
export async function validateSbom(json: string): Promise<void> {
  const { specVersion }: { specVersion: Version } = JSON.parse(json)
  const violations = await new JsonStrictValidator(specVersion).validate(json)
  if (violations)
    throw new Error(
      `The SBOM does not match the schema of CycloneDX ${specVersion}: ${JSON.stringify(violations)}\nUpdate npm, or correct scripts/package/sbom.ts.`,
    )
}

/**
 * Removes npm's mark of a development package, because scanners skip such packages by default. A shipped package can
 * have the mark if a development tool has its own copy of the same version.
 */
function markAsProduction(component: Component): Component {
  const properties = component.properties?.filter(({ name }) => name !== 'cdx:npm:package:development')
  return properties?.length === component.properties?.length
    ? component
    : { ...component, scope: 'required', properties }
}
