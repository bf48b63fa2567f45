/** The settings and the description of a repository in a container of Azure Blob Storage. */
import { z } from 'zod'
import { plainUrl, secret } from '../../../util/settings/values.ts'
import { caFile, commonFields, id, locateBelow, type StoreDescription } from '../description.ts'

/** The variables of the Azure CLI. Only the first variable that is set is used. */
const secretVariables = { sasToken: 'AZURE_STORAGE_SAS_TOKEN', accountKey: 'AZURE_STORAGE_KEY' }

const schema = z
  .strictObject({
    type: z.literal('azure'),
    id,
    account: z
      .string()
      .regex(/^[a-z0-9]{3,24}$/, 'must be 3 to 24 lower case letters and digits')
      .describe('name of the storage account'),
    container: z
      .string()
      .regex(/^[a-z0-9-]{3,63}$/, 'must be 3 to 63 lower case letters, digits and "-"')
      .describe('name of the container, which must exist'),
    prefix: z.string().default('').describe('prefix of all blob names'),
    endpoint: plainUrl
      .regex(/^[^?]*$/, 'must have no query; use sasToken')
      .optional()
      .describe('URL of the Blob service, if not https://ACCOUNT.blob.core.windows.net'),
    caFile,
    accountKey: secret
      .optional()
      .describe('a secret reference; without accountKey and sasToken, DefaultAzureCredential is used'),
    sasToken: secret.optional().describe('a secret reference to a shared access signature'),
    ...commonFields,
  })
  .refine(({ accountKey, sasToken }) => !accountKey || !sasToken, 'set only one of accountKey and sasToken')

export type AzureRepositoryConfig = z.infer<typeof schema>

export const azure: StoreDescription<typeof schema> = {
  schema,
  label: 'Azure container',
  urlFormat: 'azure://account/container/prefix',
  capabilities: { isObjectStorage: true },
  parseUrl(url) {
    const [, account, container, prefix = ''] = /^azure:\/\/([a-z0-9]+)\/([a-z0-9-]+)(?:\/([^?]*))?$/.exec(url) ?? []
    if (!account || !container) return undefined
    const endpoint = process.env['AZURE_STORAGE_SERVICE_ENDPOINT'] || undefined
    const [key, variable] = Object.entries(secretVariables).find(([, name]) => process.env[name]) ?? []
    return { type: 'azure', account, container, prefix, endpoint, ...(key && { [key]: `\${env:${variable}}` }) }
  },
  locate: (config) => locateBelow(`azure://${config.account}/${config.container}`, config),
  secretVariables,
  selectSecrets: (available) => available.slice(0, 1),
}
