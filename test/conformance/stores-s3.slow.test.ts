/** Runs the store conformance suite against each installed S3 server. */
import { lookUpProgram } from '../../scripts/toolbox/find.ts'
import { startS3 } from '../../scripts/toolbox/s3.ts'
import { createS3Store } from '../../src/repository/stores/s3/store.ts'
import { storeConformance, type StoreUnderTest } from './store.ts'

async function s3(program: 'versitygw' | 'weed'): Promise<StoreUnderTest> {
  const server = await startS3({ program })
  await server.createBucket('backups')
  const { endpoint, caFile, accessKeyId, secretAccessKey } = server
  const store = createS3Store({
    bucket: 'backups',
    region: 'us-east-1',
    endpoint,
    caFile,
    prefix: 'some/prefix',
    credentials: { accessKeyId, secretAccessKey },
  })
  return { store, stop: server.stop }
}

for (const program of (['versitygw', 'weed'] as const).filter(lookUpProgram))
  storeConformance(`s3 over TLS (${program})`, () => s3(program), {
    keepsChecksum: true,
    strict: program === 'versitygw',
  })
