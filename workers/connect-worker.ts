/** Opens the Temporal connection of a worker. */
import { setTimeout as delay } from 'node:timers/promises'
import { NativeConnection, type NativeConnectionOptions } from '@temporalio/worker'
import { messageOf } from '../src/core/errors.ts'
import { logger } from '../src/util/logging/logger.ts'

const RETRY_MS = 5_000

interface ConnectOptions {
  /** Ends the attempts with an error when it resolves. */
  abandoned?: Promise<unknown>
  /**
   * If true, a failed attempt is logged once and repeated. The worker of a site must stay up, because it fences without
   * Temporal.
   */
  isPatient: boolean
}

/** Connects, or throws the error of the SDK. */
export async function connectWorker(
  settings: NativeConnectionOptions | undefined,
  options: ConnectOptions,
): Promise<NativeConnection> {
  const abandoned = (options.abandoned ?? new Promise(() => {})).then(() => undefined)
  for (let attempt = 1; ; attempt++) {
    const connecting = NativeConnection.connect(settings)
    try {
      const connection = await Promise.race([connecting, abandoned])
      if (connection) return connection
      // An attempt cannot be aborted, and may succeed when the server returns.
      connecting.then((late) => late.close()).catch(() => {})
      break
    } catch (error) {
      if (!options.isPatient) throw error
      const fields = { address: settings?.address, error: messageOf(error) }
      if (attempt === 1)
        logger('worker').warn(
          fields,
          'Temporal does not answer; this worker keeps trying, and guards its site meanwhile',
        )
    }
    if (!(await Promise.race([delay(RETRY_MS, true), abandoned]))) break
  }
  throw new Error('another control plane has taken over')
}
