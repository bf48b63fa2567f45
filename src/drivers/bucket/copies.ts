/**
 * Locates, checks and reads the `copyTo` bucket: a versioned bucket that holds the object data, while the recovery point holds only an
 * index of versions.
 */
import type { Inventory, Manifest } from '../../core/records.ts'
import type { DriverContext, PreflightResult } from '../driver.ts'
import { type BucketAccess, getVersioningStatus, withBucket } from './client.ts'
import type { VersionLocation } from './versioned-contents.ts'

export type CopyBucket = Pick<VersionLocation, 'origin' | 'below'>

/** Returns the configured `copyTo` bucket, if any. Omitted settings default to the source settings. */
export function getConfiguredCopyBucket(origin: BucketAccess): CopyBucket | undefined {
  const { copyTo } = origin.config
  if (!copyTo) return undefined
  const { prefix: below, ...own } = copyTo
  const given = Object.fromEntries(Object.entries(own).filter(([, value]) => value !== undefined))
  return { origin: { ...origin, config: { ...origin.config, ...given } }, below }
}

/**
 * Returns the `copyTo` bucket of a recovery point, if any. The location comes from the manifest, and the credentials from the current
 * configuration.
 */
export function getRecordedCopyBucket(origin: BucketAccess, { inventory }: Manifest): CopyBucket | undefined {
  const facts = inventory?.['copies']
  if (!facts) return undefined
  const text = (name: string) => (facts[name] === undefined ? undefined : String(facts[name]))
  const configured = getConfiguredCopyBucket(origin)
  const access = configured && configured.origin.config.bucket === facts['bucket'] ? configured.origin : origin
  const location = { bucket: text('bucket') ?? '', region: text('region') ?? access.config.region, endpoint: text('endpoint') }
  return { origin: { ...access, config: { ...access.config, ...location } }, below: text('prefix') ?? '' }
}

export function describeCopyBucket({ origin: { config }, below }: CopyBucket): Inventory[string] {
  const { bucket, region, endpoint } = config
  return { bucket, region, ...(endpoint !== undefined && { endpoint }), ...(below !== '' && { prefix: below }) }
}

export async function checkCopyBucket(origin: BucketAccess, { signal }: DriverContext): Promise<PreflightResult['findings']> {
  const copies = getConfiguredCopyBucket(origin)
  if (!copies) return []
  const finding = (ok: boolean, detail: string, next: string) => [{ name: 'copyTo', ok, required: true, detail, ...(!ok && { next }) }]
  const { bucket, endpoint } = copies.origin.config
  if (bucket === origin.config.bucket && endpoint === origin.config.endpoint)
    return finding(false, `${bucket} is the source itself, so the copies would be lost with it`, 'choose another bucket')
  return withBucket(copies.origin, async (client) => {
    const status = (await getVersioningStatus(client, signal)) ?? 'off'
    const detail = `versioning of ${client.title}, which has the copies, is ${status}`
    return finding(status === 'Enabled', detail, 'switch it on: without it, a backup loses every object that changes')
  })
}
