/**
 * A vitest global setup that starts one Temporal server for all workflow tests. Each test file registers its own
 * namespace on it.
 */
import { startTemporal } from '../toolbox/temporal.ts'

export const SHARED_TEMPORAL_VARIABLE = 'HOLDFAST_TEST_TEMPORAL'

export async function setup(): Promise<(() => Promise<void>) | undefined> {
  // Several vitest projects may be part of one run.
  if (process.env[SHARED_TEMPORAL_VARIABLE]) return undefined
  const server = await startTemporal()
  process.env[SHARED_TEMPORAL_VARIABLE] = server.address
  return server.stop
}
