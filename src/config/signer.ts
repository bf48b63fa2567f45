/** What a worker signs with, by its configuration. */
import { createSigner, derivePublicKey, type Signer } from '../catalog/signing.ts'
import { HoldfastError } from '../core/errors.ts'
import { readKeyFile } from './key-files.ts'
import type { Config } from './schema.ts'

/**
 * Returns the signer of this machine, or undefined if no `privateKeyFile` is configured.
 *
 * @throws KEY_MISSING if the private key cannot be read.
 * @throws CONFIG_INVALID if the private key does not match the public key of `keyId`, because its signatures could not be verified.
 */
export async function openSigner({ keyId, privateKeyFile: file, publicKeys }: Config['signing']): Promise<Signer | undefined> {
  if (!file) return undefined
  const privateKeyPem = await readKeyFile('signing key', file)
  const own = Buffer.from(derivePublicKey(privateKeyPem, { keyId, file }), 'base64')
  if (own.equals(Buffer.from(publicKeys[keyId] ?? '', 'base64'))) return createSigner({ keyId, privateKeyPem, file })
  throw new HoldfastError('CONFIG_INVALID', `${file} is not the private key of "${keyId}" in signing.publicKeys`, {
    object: keyId,
    next: 'correct signing.keyId or signing.privateKeyFile; for a new key see docs/signing.md',
  })
}
