/**
 * A stand-in for OpenBao 2.6 and Vault with raft storage, for machines that can install neither and for fault
 * injection. It runs as a separate process and stores real files. Its responses and errors are modelled on a real
 * server.
 */
import { join } from 'node:path'
import { type StandIn, type StandInOptions, startStandIn } from '../start.ts'

/** Stores its data in `<dir>/raft/`. */
export type VaultStandIn = StandIn

/** Starts the stand-in, sealed and initially empty. */
export function startVaultStandIn(options: StandInOptions = {}): Promise<VaultStandIn> {
  return startStandIn({ name: 'Vault', main: join(import.meta.dirname, 'main.ts'), ready: '/v1/sys/init' }, options)
}
