/** An error that is sent as Vault's error response: `{"errors": […]}`. */
export class VaultError extends Error {
  readonly status: number
  constructor(status: number, message = '') {
    super(message)
    this.status = status
  }
}
