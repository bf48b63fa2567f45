/**
 * Samples that run on stand-ins, for systems that not every machine can install. They test only Holdfast's side of the
 * interaction.
 */
import type { OpenSample } from '../../../scripts/sources/sample.ts'
import { SAMPLES } from '../../../scripts/sources/samples.ts'

export const STAND_INS: Readonly<Record<string, () => Promise<OpenSample>>> = {
  qdrant: async () => (await import('./qdrant.ts')).openQdrantSample,
  vault: async () => (await import('./vault.ts')).openVaultSample,
  'raft-cluster': async () => (await import('./raft-cluster.ts')).openRaftClusterSample,
}

/** The samples on real systems and on stand-ins. */
export const ALL_SAMPLES: Readonly<Record<string, () => Promise<OpenSample>>> = { ...SAMPLES, ...STAND_INS }
