import { afterEach, expect, test, vi } from 'vitest'
import { parseConfig } from '../../../src/config/load.ts'
import { listIgnoredVariables } from '../../../workers/container-variables.ts'

afterEach(() => vi.unstubAllEnvs())

const reference = (name: string) => `\${env:${name}}`
const FIRST_START = {
  HOLDFAST_CONNECTION: 'postgres://backup:first-password@db/',
  HOLDFAST_REPOSITORY: 's3://backups/shop',
  HOLDFAST_FREQUENT: 'false',
  HOLDFAST_CONTINUOUS: '',
  AWS_ACCESS_KEY_ID: 'first-key-id',
  AWS_SECRET_ACCESS_KEY: 'first-secret-key',
  AWS_ENDPOINT_URL: 'http://127.0.0.1:8333',
  AWS_CA_BUNDLE: '',
  AWS_REGION: 'us-east-1',
  STORED_KEY_ID: 'first-key-id',
  STORED_SECRET_KEY: 'first-secret-key',
}
const keys = { accessKeyId: reference('STORED_KEY_ID'), secretAccessKey: reference('STORED_SECRET_KEY') }
const SETTINGS = {
  repositories: {
    hot: { type: 's3', bucket: 'backups', prefix: 'shop', endpoint: FIRST_START.AWS_ENDPOINT_URL, ...keys },
  },
  encryption: { recipients: ['age1abc'] },
  signing: { keyId: 'a', publicKeys: { a: 'QQ==' } },
  sources: {
    shop: {
      driver: 'postgres-logical',
      repository: 'hot',
      connection: 'host=db dbname=shop user=backup password=first-password',
      schedules: { logical: { calendar: 'daily 03:30' } },
    },
  },
}

function compare(changes: Record<string, string>): Promise<string[]> {
  for (const [name, value] of Object.entries({ ...FIRST_START, ...changes })) vi.stubEnv(name, value)
  return listIgnoredVariables(parseConfig(JSON.stringify(SETTINGS), 'holdfast.yaml'))
}

test('the variables of the first start agree with its configuration', async () => {
  expect(await compare({})).toEqual([])
})

test.each([
  ['HOLDFAST_REPOSITORY', 's3://backups/elsewhere', 'the backups go to s3://backups/shop'],
  ['HOLDFAST_REPOSITORY', 'nowhere', 'HOLDFAST_REPOSITORY is invalid'],
  ['HOLDFAST_FREQUENT', 'true', 'has no backups every few minutes'],
  ['HOLDFAST_CONTINUOUS', '1', 'has no streaming'],
  ['HOLDFAST_CONNECTION', 'postgres://backup:first-password@db2/', 'differs from holdfast.yaml in host'],
  ['HOLDFAST_CONNECTION', 'postgres://backup:second-password@db/', 'differs from holdfast.yaml in password'],
  ['AWS_SECRET_ACCESS_KEY', 'second-secret-key', 'differ from holdfast.yaml in secretAccessKey'],
  ['AWS_ENDPOINT_URL', 'http://127.0.0.1:9000', 'the backups go to s3://backups/shop at 127.0.0.1:8333'],
])('names a later change of %s to %s, without any secret', async (name, value, message) => {
  const differences = await compare({ [name]: value })
  expect(differences).toEqual([expect.stringMatching(message)])
  expect(differences.join()).not.toMatch(/(first|second)-/)
})
