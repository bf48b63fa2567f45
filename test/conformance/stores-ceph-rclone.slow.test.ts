/** Runs the store conformance suite against Ceph's gateway and `rclone serve s3`, if they are installed. */
import { startCeph } from '../../scripts/toolbox/ceph.ts'
import { lookUpProgram } from '../../scripts/toolbox/find.ts'
import { startRclone } from '../../scripts/toolbox/rclone.ts'
import type { S3Endpoint } from '../../scripts/toolbox/s3.ts'
import { openS3Store } from '../support/s3-endpoint.ts'
import { storeConformance, type StoreUnderTest } from './store.ts'

async function openBucket(server: S3Endpoint): Promise<StoreUnderTest> {
  await server.createBucket('backups')
  return { store: openS3Store(server, 'backups', { prefix: 'some/prefix' }), stop: server.stop }
}

if (lookUpProgram('ceph-18'))
  storeConformance('s3 (Ceph 18)', () => startCeph('ceph-18').then(openBucket), {
    keepsChecksum: false,
    ignoresChecksums: true,
    emulates: ['upload'],
  })

if (lookUpProgram('ceph-20'))
  storeConformance('s3 (Ceph 20)', () => startCeph('ceph-20').then(openBucket), { keepsChecksum: true })

if (lookUpProgram('rclone-s3'))
  storeConformance('s3 (rclone)', () => startRclone().then(openBucket), {
    keepsChecksum: false,
    ignoresChecksums: true,
    emulates: ['put', 'upload'],
  })
