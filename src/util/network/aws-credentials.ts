/** Makes clients of the AWS SDK follow changes to the shared credentials file and the shared configuration file. */
import { stat } from 'node:fs/promises'
import { homedir } from 'node:os'
import { join } from 'node:path'
import type { S3Client } from '@aws-sdk/client-s3'

/** Client options that bypass the SDK's cache, which otherwise keeps the content of these files until the process ends. */
export const UNCACHED_AWS_FILES: object = { ignoreCache: true }

/**
 * Reloads the default credentials of a client before a request if one of the files has changed. The SDK never does,
 * because a key in a file has no expiry time. The client must have the options {@link UNCACHED_AWS_FILES}.
 *
 * @see https://docs.aws.amazon.com/sdkref/latest/guide/file-location.html
 */
export function reloadChangedAwsFiles({ config, middlewareStack }: S3Client): void {
  let loadedState: string | undefined
  middlewareStack.add(
    (next) => async (args) => {
      const state = await readFileState()
      if (loadedState !== undefined && state !== loadedState) await config.credentials({ forceRefresh: true })
      loadedState = state
      return next(args)
    },
    { step: 'initialize', name: 'reloadChangedAwsFiles' },
  )
}

/** Returns a string that changes whenever one of the files is written, replaced, created or removed. */
async function readFileState(): Promise<string> {
  const files = [
    process.env['AWS_SHARED_CREDENTIALS_FILE'] || '~/.aws/credentials',
    process.env['AWS_CONFIG_FILE'] || '~/.aws/config',
  ]
  const describe = (file: string) =>
    stat(file.startsWith('~/') ? join(homedir(), file.slice(2)) : file).then(
      ({ ino, size, ctimeMs }) => `${ino} ${size} ${ctimeMs}`,
      () => 'unreadable',
    )
  return (await Promise.all(files.map(describe))).join()
}
