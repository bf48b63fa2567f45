/**
 * Fixture: an installation with the folder source `documents`, and the real activities for backups, verifications and
 * retention.
 */
import { randomUUID } from 'node:crypto'
import { mkdir, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { Context } from '@temporalio/activity'
import type { Services } from '../../../activities/runtime/services.ts'
import type { Config } from '../../../src/config/schema.ts'
import { hostOfQueue } from '../../../src/contract/queues-and-roles.ts'
import { stringify } from 'yaml'
import { createBackupActivities } from '../../../activities/backup/backup.ts'
import { createReplicationActivities } from '../../../activities/replicas/replicate.ts'
import { createRestoreActivities } from '../../../activities/restore/restore.ts'
import { createRetentionActivities } from '../../../activities/retention/prune-and-hold-points.ts'
import { createAuditActivities } from '../../../activities/runtime/audit-log.ts'
import { createVerifyActivities } from '../../../activities/verify/verify.ts'
import type { createCleanup } from '../../../scripts/quickstart/stack.ts'
import { createAccessibleTempDir } from '../../../scripts/toolbox/postgres.ts'
import { initRepositories } from '../../../scripts/toolbox/repositories.ts'
import { loadConfig } from '../../../src/config/load.ts'
import type { BackupResult } from '../../../src/contract/results.ts'
import { createServices } from '../../../workers/services.ts'
import { makeIdentity } from '../age.ts'
import { SIGNING } from '../catalog.ts'
import { withFailureConversion } from './failing.ts'
import type { Fakes, Stage } from './stage.ts'

/**
 * `source` and `top` are merged into the source and into the configuration. The default repository is the folder `hot`
 * in `dir`. `onHost` returns the configuration of the workers with a host role.
 */
export async function installDocuments(
  stage: Stage,
  cleanup: ReturnType<typeof createCleanup>,
  settings: { source?: object; top?: object; onHost?(config: Config): Config },
) {
  const dir = await createAccessibleTempDir('hf-documents-')
  cleanup.add(() => rm(dir, { recursive: true, force: true }))
  const root = join(dir, 'documents')
  await mkdir(root)
  await writeFile(join(root, 'marker'), 'marker')
  await writeFile(join(dir, 'signing.pem'), SIGNING.privateKeyPem, { mode: 0o600 })
  const { recipient, file: identityFile } = await makeIdentity(dir)
  const configFile = join(dir, 'holdfast.yaml')
  const text = stringify({
    temporal: stage.temporal,
    repositories: { hot: { type: 'folder', path: join(dir, 'hot') } },
    encryption: { recipients: [recipient], identityFile },
    signing: {
      keyId: SIGNING.keyId,
      privateKeyFile: 'signing.pem',
      publicKeys: { [SIGNING.keyId]: SIGNING.publicKey },
    },
    sources: { documents: { driver: 'files', root, repository: 'hot', scratchDir: dir, ...settings.source } },
    ...settings.top,
  })
  await writeFile(configFile, text)
  const config = await loadConfig(await initRepositories(configFile))
  /** Returns the services of a worker that has just started. */
  const restart = (own = config) => {
    const services = createServices({ ...own }, stage.client)
    cleanup.add(() => services.close())
    return services
  }
  const factories = [
    createBackupActivities,
    createVerifyActivities,
    createRestoreActivities,
    createReplicationActivities,
    createRetentionActivities,
    createAuditActivities,
  ]
  const run = (type: string, input: object) => {
    const createAll = (services: Services): Fakes => Object.assign({}, ...factories.map((create) => create(services)))
    const [usual, onHost] = [createAll(restart()), createAll(restart(settings.onHost?.(config)))]
    const select = () => (hostOfQueue(Context.current().info.taskQueue) ? onHost : usual)
    const activities = Object.fromEntries(
      Object.keys(usual).map((name) => [name, async (input: unknown) => select()[name]?.(input)]),
    )
    return stage.play(withFailureConversion(activities), () =>
      stage.client.workflow.execute(type, { taskQueue: 'holdfast', workflowId: randomUUID(), args: [input] }),
    )
  }
  const backUp = (): Promise<BackupResult> => run('backup', { source: 'documents', verify: 'full' })
  return { dir, config, configFile, restart, run, backUp }
}
