/** Creates a private certificate authority and a server certificate with openssl. */
import { writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { run } from '../../src/util/process/run.ts'
import { findProgram } from './find.ts'

export interface Certificate {
  caFile: string
  certFile: string
  keyFile: string
}

const LOOPBACK = ['IP:127.0.0.1', 'DNS:localhost']

/**
 * Writes ca.pem, server.pem and server.key into `dir`, and returns their paths. `dir` must be absolute.
 *
 * @param names - Subject alternative names, like `DNS:localhost`. Defaults to loopback.
 */
export async function createCertificate(dir: string, names: readonly string[] = LOOPBACK): Promise<Certificate> {
  const program = findProgram('openssl')
  const at = (name: string) => join(dir, name)
  const openssl = (...args: string[]) => run({ program, args, cwd: dir })
  await writeFile(
    at('server.ext'),
    `subjectAltName=${names.join(',')}\nextendedKeyUsage=serverAuth\nbasicConstraints=CA:FALSE\n`,
  )
  const key = ['-newkey', 'ec', '-pkeyopt', 'ec_paramgen_curve:prime256v1', '-nodes']
  await openssl(
    'req',
    '-x509',
    ...key,
    '-keyout',
    'ca.key',
    '-out',
    'ca.pem',
    '-days',
    '3650',
    '-subj',
    '/CN=holdfast test authority',
  )
  await openssl('req', ...key, '-keyout', 'server.key', '-out', 'server.csr', '-subj', '/CN=127.0.0.1')
  const signer = ['-CA', 'ca.pem', '-CAkey', 'ca.key', '-CAcreateserial']
  await openssl(
    'x509',
    '-req',
    '-in',
    'server.csr',
    ...signer,
    '-days',
    '3650',
    '-extfile',
    'server.ext',
    '-out',
    'server.pem',
  )
  return { caFile: at('ca.pem'), certFile: at('server.pem'), keyFile: at('server.key') }
}
