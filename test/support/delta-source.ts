/**
 * A fake driver that stores one buffer in chunks, as any driver with deltas would, with the real activities around it.
 */
import { createCipheriv } from 'node:crypto'
import { Readable } from 'node:stream'
import { buffer } from 'node:stream/consumers'
import { createBackupActivities } from '../../activities/backup/backup.ts'
import { createKeyActivities } from '../../activities/keys/check-and-rotate.ts'
import { createReplicationActivities } from '../../activities/replicas/replicate.ts'
import { createRetentionActivities } from '../../activities/retention/prune-and-hold-points.ts'
import { openRecoveryPoint, type Services } from '../../activities/runtime/services.ts'
import { createVerifyActivities } from '../../activities/verify/verify.ts'
import { configSchema } from '../../src/config/schema.ts'
import type { PointKind } from '../../src/core/points/ids.ts'
import type { Artifact } from '../../src/core/records/schemas.ts'
import type { BackupRequest } from '../../src/driver-kit/job.ts'
import { createCatalog } from '../../src/repository/catalog/catalog.ts'
import { createSigner, createVerifier, generateSigningKey } from '../../src/repository/catalog/signing.ts'
import type { Store } from '../../src/repository/stores/store.ts'
import type { ArtifactSink } from '../../src/repository/stream/artifact-sink.ts'
import { inActivity } from './activity.ts'
import type { Identity } from './age.ts'
import { SIGNING } from './catalog.ts'
import { createMemoryStore } from './memory-store.ts'
import type { Increments } from '../../src/core/points/delta-policy.ts'

export const source = 'orders'
const SIGNING_KEYS = { first: SIGNING, second: { keyId: 'second-key', ...generateSigningKey() } }
const publicKeys = Object.fromEntries(Object.values(SIGNING_KEYS).map(({ keyId, publicKey }) => [keyId, publicKey]))

interface DeltaSourceOptions {
  identity: Identity
  /** The repositories `hot` and `dr`, in memory by default. */
  hot?: Store
  dr?: Store
  /** Settings of the source and of the repository `hot`, as in holdfast.yaml. */
  settings?: object
  repository?: object
  /** Overrides how the driver builds on earlier backups. */
  flags?: { increments: Increments | undefined }
}

export function createDeltaSource({
  identity,
  hot = createMemoryStore(),
  dr = createMemoryStore(),
  ...options
}: DeltaSourceOptions) {
  const config = configSchema.parse({
    repositories: { hot: { type: 's3', bucket: 'hot', ...options.repository }, dr: { type: 's3', bucket: 'dr' } },
    encryption: { recipients: [identity.recipient], identityFile: identity.file },
    signing: { keyId: SIGNING.keyId, publicKeys },
    sources: {
      orders: { driver: 'files', root: '/srv/orders', repository: 'hot', replicas: ['dr'], ...options.settings },
    },
  })
  const noise = createCipheriv('aes-128-ctr', Buffer.alloc(16), Buffer.alloc(16))
  const state = {
    /** Incompressible, and just large enough for deltas. */
    data: noise.update(Buffer.alloc(1_100_000)),
    signingKey: 'first' as keyof typeof SIGNING_KEYS,
    /** The signing key of the worker that uploads, if it differs from that of the worker that publishes. */
    uploadKey: undefined as keyof typeof SIGNING_KEYS | 'none' | undefined,
    /** Runs between the upload and the publication of a backup. */
    beforePublish: async (): Promise<unknown> => undefined,
    preflights: 0,
  }
  const driver = {
    ...{ increments: 'deltas' as Increments | undefined, ...options.flags },
    async preflight() {
      state.preflights += 1
      return { versions: {}, checks: [], estimateBytes: state.data.length }
    },
    async backup(_: unknown, { base }: BackupRequest, sink: ArtifactSink) {
      const part = { part: 'data', role: 'data', required: true, stream: Readable.from([state.data]) }
      const artifacts = driver.increments === 'native' && base ? base.artifacts : [await sink.storeChunked(part)]
      return {
        artifacts,
        consistency: { time: new Date().toISOString() },
        sizeBytes: state.data.length,
        fileCount: 1,
        warnings: [],
      }
    },
  }
  const storeOf = (repository: string) => (repository === 'hot' ? hot : dr)
  const catalogOf = (repository: string, key = state.signingKey as typeof state.uploadKey) =>
    createCatalog({
      store: storeOf(repository),
      signer: key && key !== 'none' ? createSigner(SIGNING_KEYS[key]) : undefined,
      verifier: createVerifier(publicKeys),
    })
  const services = {
    config,
    store: async (repository: string) => storeOf(repository),
    catalog: async (repository: string) => catalogOf(repository),
    limits: () => ({}),
    driver: async () => driver,
    repositoryDriver: async () => driver,
  } as unknown as Services
  const activities = {
    ...createBackupActivities(services),
    ...createVerifyActivities(services),
    ...createReplicationActivities(services),
    ...createRetentionActivities(services),
    ...createKeyActivities(services),
  }
  const uploader = createBackupActivities({
    ...services,
    catalog: async (repository) => catalogOf(repository, state.uploadKey),
  })
  const run = { workflowId: 'workflow', runId: 'run' }
  return {
    ...{ hot, dr, config, state, services, activities, catalogOf },

    /**
     * Overwrites `changedBytes` of the data from the byte `at`, and takes a backup. Returns its manifest with the note
     * of the run and the content.
     */
    async backUp(kind: PointKind = 'scheduled', changedBytes = 10, workflowId = run.workflowId, at = 0) {
      state.data = Buffer.concat([
        state.data.subarray(0, at),
        noise.update(Buffer.alloc(changedBytes)),
        state.data.subarray(at + changedBytes),
      ])
      const point = { source, kind, versions: {}, id: await catalogOf('hot').reserveId(source, kind, new Date()) }
      const staged = await inActivity(() => uploader.dump(point))
      await state.beforePublish()
      await inActivity(() => activities.publish({ ...point, ...staged, ...run, workflowId, tags: [] }))
      const { manifest } = await catalogOf('hot').readManifest(source, point.id)
      return { ...manifest, note: staged.note, data: state.data, key: manifest.artifacts[0]?.key ?? '' }
    },

    /** Returns true if the recovery point has the content that was backed up. */
    async isRestorable({ id, data }: { id: string; data: Buffer }, repository?: string): Promise<boolean> {
      const { manifest, artifacts } = await openRecoveryPoint(
        services,
        { source, id, repository },
        new AbortController().signal,
      )
      return data.equals(await buffer(await artifacts.read(manifest.artifacts[0] as Artifact)))
    },

    verify: (id: string, depth: 'list' | 'read', repository?: string) =>
      inActivity(() => activities.verifyPoint({ source, id, depth, repository, keep: false, ...run })),

    /** Replicates the missing recovery points to `dr`, and returns the problems. */
    replicate: () =>
      inActivity(async () => {
        const problems: string[] = []
        for (const point of (await activities.planReplication({ source, to: 'dr' })).points)
          problems.push(...(await activities.replicatePoint({ source, to: 'dr', ...point })).problems)
        return [...problems, ...(await activities.replicateAnnotations({ source, to: 'dr' })).problems]
      }),

    /** Applies retention, and returns the IDs of the remaining recovery points. */
    async prune(repository?: string): Promise<string[]> {
      await inActivity(async () => activities.deletePoints(await activities.planRetention({ source, repository })))
      return (await catalogOf(repository ?? 'hot').listPoints(source)).map(({ id }) => id)
    },
  }
}
