/** The settings and the description of a repository in a local folder. */
import { resolve } from 'node:path'
import { z } from 'zod'
import { localPath } from '../../../util/settings/values.ts'
import { commonFields, id, type StoreDescription } from '../description.ts'

const schema = z.strictObject({
  type: z.literal('folder'),
  id,
  path: localPath.describe('folder that all workers can reach'),
  ...commonFields,
})

export const folder: StoreDescription<typeof schema> = {
  schema,
  label: 'Folder',
  urlFormat: 'folder:/path',
  capabilities: {},
  parseUrl: (url) =>
    url.startsWith('folder:') ? { type: 'folder', path: resolve(url.slice('folder:'.length)) } : undefined,
  locate: ({ path }) => ({ name: path, localPath: path }),
}
