/** Starts `rclone serve s3` on a local folder. Tests use it as an example of an S3 server with few features. */
import { randomBytes } from 'node:crypto'
import { mkdir } from 'node:fs/promises'
import { join } from 'node:path'
import { findProgram } from './find.ts'
import { freePort } from './ports.ts'
import { ensureBucket, type S3Endpoint } from './s3.ts'
import { createServerDir, startServer } from './server.ts'

/** Starts the server without TLS in a temporary folder, and resolves once it responds. */
export async function startRclone(): Promise<S3Endpoint> {
  const program = findProgram('rclone-s3')
  const { dir, remove } = await createServerDir(undefined, 'holdfast-rclone-')
  const [dataDir, address] = [join(dir, 'data'), `127.0.0.1:${await freePort()}`]
  await mkdir(dataDir)
  const access = {
    endpoint: `http://${address}`,
    caFile: undefined,
    accessKeyId: 'test',
    secretAccessKey: randomBytes(20).toString('hex'),
  }
  const { stop } = await startServer({
    what: `rclone on ${access.endpoint}`,
    command: {
      program,
      args: ['serve', 's3', dataDir, '--addr', address, '--config', ''],
      env: { RCLONE_AUTH_KEY: `"${access.accessKeyId},${access.secretAccessKey}"`, RCLONE_CACHE_DIR: dir },
    },
    logFile: join(dir, 'rclone.log'),
    isReady: () => fetch(access.endpoint).then(Boolean, () => false),
    cleanUp: remove,
  })
  return { ...access, stop, createBucket: (name) => ensureBucket(access, name, false) }
}
