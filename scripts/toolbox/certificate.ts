/** Creates a private certificate authority with a server and a client certificate, using openssl. */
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
const NEW_KEY = ['-newkey', 'ec', '-pkeyopt', 'ec_paramgen_curve:prime256v1', '-nodes']

const runOpenssl = (cwd: string, ...args: string[]) => run({ program: findProgram('openssl'), args, cwd })

/**
 * Writes ca.pem, server.pem and server.key into `dir`, and returns their paths. `dir` must be absolute.
 *
 * @param names - Subject alternative names, like `DNS:localhost`. Defaults to loopback.
 */
export async function createCertificate(dir: string, names: readonly string[] = LOOPBACK): Promise<Certificate> {
  const authority = ['-keyout', 'ca.key', '-out', 'ca.pem', '-days', '3650', '-subj', '/CN=holdfast test authority']
  await runOpenssl(dir, 'req', '-x509', ...NEW_KEY, ...authority)
  return issueCertificate(dir, 'server', `subjectAltName=${names.join(',')}\nextendedKeyUsage=serverAuth`)
}

/** Writes client.pem and client.key into a folder in which {@link createCertificate} has created an authority. */
export const createClientCertificate = (dir: string): Promise<Certificate> =>
  issueCertificate(dir, 'client', 'extendedKeyUsage=clientAuth')

async function issueCertificate(dir: string, name: string, extensions: string): Promise<Certificate> {
  await writeFile(join(dir, `${name}.ext`), `${extensions}\nbasicConstraints=CA:FALSE\n`)
  await runOpenssl(dir, 'req', ...NEW_KEY, '-keyout', `${name}.key`, '-out', `${name}.csr`, '-subj', '/CN=127.0.0.1')
  const signer = ['-CA', 'ca.pem', '-CAkey', 'ca.key', '-CAcreateserial', '-days', '3650']
  await runOpenssl(
    dir,
    'x509',
    '-req',
    '-in',
    `${name}.csr`,
    ...signer,
    '-extfile',
    `${name}.ext`,
    '-out',
    `${name}.pem`,
  )
  return { caFile: join(dir, 'ca.pem'), certFile: join(dir, `${name}.pem`), keyFile: join(dir, `${name}.key`) }
}
