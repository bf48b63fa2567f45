/** Runs SeaweedFS as a local S3 server, with its master, volume server, filer and gateway in one process. */
import { writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import type { Command } from '../../src/util/process/command.ts'
import type { Certificate } from './certificate.ts'
import { run } from '../../src/util/process/run.ts'
import { freePort } from './ports.ts'

export interface GatewayOptions {
  dir: string
  port: number
  certificate: Certificate | undefined
  accessKeyId: string
  secretAccessKey: string
  /** If true, the credentials can only read and list objects. */
  isReadOnly?: boolean | undefined
}

/**
 * Flags that stop newer SeaweedFS versions from opening an extra fixed port and from creating missing buckets
 * automatically. Older versions reject these flags.
 */
const NEWER_VERSION_FLAGS = ['-s3.port.lance=0', '-s3.autoCreateBucket=false']

/**
 * Writes the credentials file and returns the server command. Internal ports are allocated on every start, since no
 * client uses them.
 */
export async function seaweedCommand(program: string, options: GatewayOptions): Promise<Command> {
  const { dir, port, certificate, accessKeyId: accessKey, secretAccessKey: secretKey } = options
  const actions = options.isReadOnly ? ['Read', 'List'] : ['Admin', 'Read', 'Write', 'List', 'Tagging']
  const identity = { name: 'root', credentials: [{ accessKey, secretKey }], actions }
  const identities = join(dir, 'identities.json')
  await writeFile(identities, JSON.stringify({ identities: [identity] }), { mode: 0o600 })
  const ports: string[] = []
  for (const name of [
    'master.port',
    'master.port.grpc',
    'volume.port',
    'volume.port.grpc',
    'filer.port',
    'filer.port.grpc',
    's3.port.grpc',
  ])
    ports.push(`-${name}=${await freePort()}`)
  return {
    program,
    args: [
      ...['-logtostderr=true', 'server', '-ip=127.0.0.1', '-ip.bind=127.0.0.1', `-dir=${join(dir, 'data')}`, ...ports],
      ...['-master.telemetry=false', '-master.volumeSizeLimitMB=1024', '-volume.max=0', '-volume.preStopSeconds=0'],
      ...['-s3', `-s3.port=${port}`, `-s3.config=${identities}`, '-s3.port.iceberg=0'],
      ...(await filterSupportedFlags(program, NEWER_VERSION_FLAGS)),
      ...(certificate ? [`-s3.cert.file=${certificate.certFile}`, `-s3.key.file=${certificate.keyFile}`] : []),
    ],
  }
}

async function filterSupportedFlags(program: string, settings: readonly string[]): Promise<string[]> {
  const { stdout, stderr } = await run({ program, args: ['help', 'server'] })
  return settings.filter((setting) => `${stdout}${stderr}`.includes(`${setting.split('=')[0]}\n`))
}
