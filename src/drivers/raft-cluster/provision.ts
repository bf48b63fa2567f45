/** Machines that are new: made ready by a hook of the user's, given the configuration of the point with the addresses of now. */
import { dirname } from 'node:path'
import { HoldfastError } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import { run } from '../../process/run.ts'
import { requireManifestPart } from '../common/part.ts'
import type { ArtifactSource, DriverContext } from '../driver.ts'
import { fillPlaceholders } from './cluster.ts'
import {
  siblingPath,
  runOnNode,
  existsOnNode,
  shellLine,
  type RaftNode,
  listNodes,
  buildNodeCommand,
  type RaftContext,
  getShellError,
} from './node.ts'
import { configPart, getInventoryValue, untarScript } from './parts.ts'

const HOOK_MS = 3 * 3_600_000

/**
 * Runs the `provision` hook for missing machines and restores missing configuration directories with the current addresses. Existing
 * configuration is not changed.
 */
export async function provisionNodes(
  origin: RaftContext,
  context: DriverContext,
  manifest: Manifest,
  source: ArtifactSource,
): Promise<void> {
  const { config } = origin
  const { signal, onProgress } = context
  for (const node of listNodes(config)) {
    if (config.provision && ((await getShellError(node, signal)) !== undefined || !(await existsOnNode(node, node.dataDir, signal)))) {
      onProgress({ phase: `provision ${node.name}` })
      const [program = '', ...args] = config.provision.map((word) =>
        fillPlaceholders(word, { node: node.name, addr: node.addr, dataDir: node.dataDir }),
      )
      await run({ program, args }, { signal, timeoutMs: HOOK_MS })
    }
    const why = await getShellError(node, signal)
    if (why !== undefined)
      throw new HoldfastError('SOURCE_UNREACHABLE', `Cannot read the files of ${node.name}: ${why}`, {
        object: node.name,
        next: `correct nodes.${node.name}.shell; if the machine is gone, let provision create another one`,
      })
    if (!(await existsOnNode(node, node.configDir, signal))) await restoreNodeConfig(origin, context, manifest, source, node)
  }
}

async function restoreNodeConfig(
  origin: RaftContext,
  { signal, onProgress }: DriverContext,
  manifest: Manifest,
  source: ArtifactSource,
  node: RaftNode,
): Promise<void> {
  const part = configPart(node.name)
  if (!manifest.artifacts.some((artifact) => artifact.part === part))
    throw new HoldfastError('SOURCE_UNFIT', `Cannot start ${node.name}: it has no configuration, and ${manifest.id} has none for it`, {
      object: node.name,
      next: `put its configuration into ${node.configDir}, then start the restore again`,
    })
  onProgress({ phase: `configuration of ${node.name}` })
  const stagingDir = siblingPath(node, `restore-${manifest.id}-config`)
  await runOnNode(node, `${shellLine('rm', '-rf', '--', stagingDir)}; ${shellLine('mkdir', '-p', stagingDir, dirname(node.configDir))}`, {
    signal,
  })
  await source.feed(requireManifestPart(manifest, part), buildNodeCommand(node, `set -e; ${untarScript(stagingDir)}`))
  const edits = addressEdits(origin, manifest)
  if (edits.length > 0)
    await runOnNode(
      node,
      `${shellLine('find', stagingDir, '-type', 'f', '-exec', 'sed', '-i', ...edits.flatMap((edit) => ['-e', edit]))} {} +`,
      {
        signal,
      },
    )
  await runOnNode(node, shellLine('mv', '-T', stagingDir, node.configDir), { signal })
}

/** Returns the old and new address of each node whose address has changed since the backup. */
export function listAddressChanges({ config }: RaftContext, manifest: Manifest): { from: string; to: string }[] {
  return listNodes(config).flatMap(({ name, addr }) => {
    const from = getInventoryValue(manifest, 'members', name)
    return typeof from === 'string' && from !== addr ? [{ from, to: addr }] : []
  })
}

/**
 * Returns `sed` expressions that update the addresses. They substitute placeholders first, because a node may now have another node's old
 * address. Longer addresses are replaced first, because a shorter address may be their prefix.
 */
function addressEdits(origin: RaftContext, manifest: Manifest): string[] {
  const moved = listAddressChanges(origin, manifest).sort((a, b) => b.from.length - a.from.length)
  const literally = (text: string) => text.replaceAll(/[.[\]*^$\\/|]/g, '\\$&')
  return [
    ...moved.map(({ from }, index) => `s|${literally(from)}|@holdfast-${index}@|g`),
    ...moved.map(({ to }, index) => `s|@holdfast-${index}@|${literally(to)}|g`),
  ]
}
