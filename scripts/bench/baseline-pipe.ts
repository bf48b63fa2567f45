/**
 * The baseline that logical backups and restores are compared with: a plain shell pipeline that transfers to or from S3
 * without Holdfast.
 */
import { readFile, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import { type Daemon, run, startDaemon } from '../../src/util/process/run.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import type { S3Server } from '../toolbox/s3.ts'
import { cpuSeconds } from './rounds.ts'

const CLIENT = fileURLToPath(new URL('./baseline-s3-client.ts', import.meta.url))

export interface BaselinePipe {
  /**
   * Runs a bash script whose stdout is uploaded (`put`) or whose stdin is the download (`get`). Resolves when the
   * transfer is complete.
   */
  run(script: string, env: Record<string, string>): Promise<void>
  /** CPU seconds that the S3 client spent on start-up. The benchmark subtracts them from its measurement. */
  readonly loadCpu: number
  end(): Promise<void>
}

/**
 * Creates a FIFO that is connected to the S3 object `key` by the minimal client (baseline-s3-client.ts). Resolves once
 * the client has started.
 */
export async function openBaselinePipe(
  verb: 'put' | 'get',
  options: { dir: string; s3: S3Server; bucket: string; key: string; signal: AbortSignal },
): Promise<BaselinePipe> {
  const { dir, s3, bucket, key, signal } = options
  const [fifo, logFile] = [join(dir, `bare-${verb}.fifo`), join(dir, `bare-${verb}.log`)]
  await rm(fifo, { force: true })
  await rm(logFile, { force: true })
  await run({ program: 'mkfifo', args: ['-m', '600', fifo] })
  const client = await startDaemon(
    {
      program: process.execPath,
      args: [CLIENT, verb, fifo, key],
      env: {
        BENCH_BUCKET: bucket,
        BENCH_ENDPOINT: s3.endpoint,
        BENCH_CA: s3.caFile ?? '',
        BENCH_ACCESS_KEY: s3.accessKeyId,
        BENCH_SECRET_KEY: s3.secretAccessKey,
      },
    },
    { logFile, signal },
  )
  await until(async () => (await readFile(logFile, 'utf8')).includes('ready'), {
    timeoutMs: 60_000,
    everyMs: 20,
    label: 'the baseline S3 client',
    signal,
  })
  const redirect = verb === 'put' ? '>' : '<'
  return {
    loadCpu: cpuSeconds([String(client.pid)]),
    async run(script, env) {
      await run(
        {
          program: 'bash',
          args: ['-c', `set -eo pipefail; { ${script}; } ${redirect} "$FIFO"`],
          env: { ...env, FIFO: fifo },
        },
        { signal },
      )
      await awaitSuccessfulExit(client, logFile)
    },
    end: () => client.stop(),
  }
}

async function awaitSuccessfulExit(client: Daemon, logFile: string): Promise<void> {
  const code = await client.exited
  if (code !== 0) throw new Error(`the baseline S3 client exited with ${code}: ${await readFile(logFile, 'utf8')}`)
}
