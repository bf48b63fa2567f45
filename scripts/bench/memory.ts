/** Measures the resident memory of a worker during an upload. It should be small and independent of the stream's length. */
import { mkdir, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { fileURLToPath } from 'node:url'
import { stringify } from 'yaml'
import { generateSigningKey } from '../../src/repository/catalog/signing.ts'
import { run } from '../../src/process/run.ts'
import { readNodeFlags } from '../node-flags.mjs'
import { startS3 } from '../toolbox/s3.ts'
import { startTemporal } from '../toolbox/temporal.ts'
import type { Bench } from './bench.ts'
import { BUCKET } from './names.ts'
import { createAgeIdentity } from './source.ts'
import { initRepositories } from '../toolbox/repositories.ts'

/** The production worker's entry file. The measured process uses the Node flags from this file's shebang line. */
const ENTRY = fileURLToPath(new URL('../../workers/holdfast.ts', import.meta.url))
const WORKER = fileURLToPath(new URL('./memory-worker.ts', import.meta.url))
const MAX_RESIDENT_MB = 200
const SHORT_STREAM_BYTES = 100e6

interface MemoryUsage {
  ready: number
  peak: number
  seconds: number
}

export async function benchMemory(bench: Bench): Promise<void> {
  const configFile = await startServersAndWriteConfig(bench)
  const measure = async (roles: string, bytes: number): Promise<MemoryUsage> => {
    bench.signal.throwIfAborted()
    const { stdout } = await run(
      { program: process.execPath, args: [...readNodeFlags(ENTRY), WORKER, configFile, roles, String(bytes)] },
      { signal: bench.signal },
    )
    const usage = JSON.parse(stdout.trim().split('\n').at(-1) ?? '') as MemoryUsage
    bench.say(`${roles}, ${formatSize(bytes)}: ${usage.peak} MB peak, ${usage.ready} MB after start-up, in ${usage.seconds} s`)
    return usage
  }
  const short = await measure('data', SHORT_STREAM_BYTES)
  const long = await measure('data', bench.stream)
  const all = await measure('control,data', bench.stream)
  const row = (label: string, usage: MemoryUsage, limit: string) =>
    bench.add({
      name: `peak resident memory of a worker in MB, ${label}`,
      against: 'no baseline; peak RSS of the worker process while it compresses, encrypts and uploads random data',
      value: usage.peak,
      goal: MAX_RESIDENT_MB,
      goalText: `${MAX_RESIDENT_MB} MB`,
      limit,
    })
  const base = (usage: MemoryUsage) => `${usage.ready} MB were resident before the stream: Node, the libraries and Temporal's core`
  row(`role data, ${formatSize(SHORT_STREAM_BYTES)}`, short, `${base(short)}; four parts of 8 MiB in flight`)
  row(
    `role data, ${formatSize(bench.stream)}`,
    long,
    `${base(long)}; ${formatSigned(long.peak - short.peak)} MB compared with ${formatSize(SHORT_STREAM_BYTES)}; ${long.seconds} s`,
  )
  row(`roles control and data, ${formatSize(bench.stream)}`, all, `${base(all)}; plus the V8 isolate that runs workflows`)
}

async function startServersAndWriteConfig({ dir, cleanup, say }: Bench): Promise<string> {
  say('starting the S3 server and Temporal')
  const s3 = await startS3({ dir: join(dir, 's3') })
  cleanup.add(() => s3.stop())
  await s3.createBucket(BUCKET)
  const temporal = await startTemporal()
  cleanup.add(() => temporal.stop())
  const keys = join(dir, 'keys')
  await mkdir(keys, { mode: 0o700 })
  const file = async (fileName: string, text: string) => {
    await writeFile(join(keys, fileName), text, { mode: 0o600 })
    return join(keys, fileName)
  }
  const { identityFile, recipient } = await createAgeIdentity(keys)
  const signing = generateSigningKey()
  const secret = async (fileName: string, text: string) => `\${file:${await file(fileName, text)}}`
  const config = {
    temporal: { address: temporal.address },
    repositories: {
      hot: {
        ...{ type: 's3', bucket: BUCKET, endpoint: s3.endpoint, caFile: s3.caFile },
        accessKeyId: await secret('access', s3.accessKeyId),
        secretAccessKey: await secret('secret', s3.secretAccessKey),
      },
    },
    encryption: { recipients: [recipient], identityFile },
    signing: { keyId: 'bench', privateKeyFile: await file('signing.pem', signing.privateKeyPem), publicKeys: { bench: signing.publicKey } },
    sources: {},
  }
  const configFile = join(dir, 'holdfast.yaml')
  await writeFile(configFile, stringify(config))
  return initRepositories(configFile)
}

const formatSize = (bytes: number) => (bytes >= 1e9 ? `${bytes / 1e9} GB` : `${Math.round(bytes / 1e6)} MB`)
const formatSigned = (value: number) => (value > 0 ? `+${value}` : String(value))
