/** Which live server it is that a restore goes over, and that somebody has said so. */
import type { Manifest } from '../../core/records.ts'
import { requireConfirmed } from '../common/confirm.ts'
import { type RedisClient, readInfo } from './connect.ts'

export interface ConfirmedRedisRestore {
  manifest: Manifest
  confirm: string
}

/**
 * Returns `<host:port>/<run_id>`. A restart changes it and needs a new confirmation, because the server may have loaded other data. The
 * data itself is not included, because it changes constantly.
 */
export async function computeFingerprint(client: RedisClient, address: string): Promise<string> {
  return `${address}/${(await readInfo(client, 'server'))['run_id']}`
}

export async function requireConfirmedServer(
  client: RedisClient,
  address: string,
  { manifest, confirm }: ConfirmedRedisRestore,
): Promise<void> {
  const target = `the live server ${address} has`
  requireConfirmed(manifest, confirm, {
    fingerprint: await computeFingerprint(client, address),
    target,
    meaning: 'this is the server to restore over',
  })
}
