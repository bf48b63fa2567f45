/** Checks the free space of the local folders that Holdfast writes to. */
import { tmpdir } from 'node:os'
import type { Config } from '../../config/schema.ts'
import { hasErrnoCode, messageOf } from '../../core/errors.ts'
import { formatBytes } from '../../core/format.ts'
import { readDiskSpace } from '../../util/filesystem/free-space.ts'
import { requireResponsive } from '../../util/filesystem/mounts.ts'
import { getLocalPath } from '../../repository/stores/registry.ts'

/** The state of the disk of one folder. */
export interface DiskStatus {
  /** The purpose of the folder, such as `the repository hot`. */
  use: string
  path: string
  /** `unusable` means that the disk is full, or does not answer. A folder that this user may not inspect is `ok`. */
  state: 'ok' | 'low' | 'unusable'
  /** A sentence without a final period. */
  detail: string
}

/**
 * A disk has a state if its free space is below both limits, so that neither a small disk nor a huge one raises a false
 * alarm.
 */
const LIMITS = [
  { state: 'unusable', share: 0.01, bytes: 50e6 },
  { state: 'low', share: 0.1, bytes: 5e9 },
] as const

/** Checks the disk of one folder, which need not exist yet. Never throws. */
export async function inspectDisk(use: string, path: string): Promise<DiskStatus> {
  try {
    await requireResponsive(path, 'STORE_UNREACHABLE')
    const { free, total, lacksInodes } = await readDiskSpace(path)
    const state = LIMITS.find(({ share, bytes }) => free < Math.min(bytes, share * total))?.state ?? 'ok'
    return {
      use,
      path,
      state,
      detail: `${path} has ${lacksInodes ? 'no free inodes' : `${formatBytes(free)} free of ${formatBytes(total)}`}`,
    }
  } catch (error) {
    return { use, path, state: hasErrnoCode(error, 'EACCES') ? 'ok' : 'unusable', detail: messageOf(error) }
  }
}

/** Checks the folder repositories, and the scratch folders of the sources without a `host`. Never throws. */
export function inspectDisks({ repositories, sources }: Config): Promise<DiskStatus[]> {
  const scratchDirs = new Set(
    Object.values(sources).flatMap(({ host, scratchDir = tmpdir() }) => (host ? [] : scratchDir)),
  )
  return Promise.all([
    ...Object.entries(repositories).flatMap(([name, at]) => {
      const path = getLocalPath(at)
      return path ? inspectDisk(`the repository ${name}`, path) : []
    }),
    ...[...scratchDirs].map((path) => inspectDisk('the scratch folder', path)),
  ])
}

/** Returns the headline for a disk whose state is not `ok`. */
export const formatDiskProblem = ({ use, state }: DiskStatus): string =>
  `The disk of ${use} is ${state === 'low' ? 'nearly full' : 'full or does not answer'}`
