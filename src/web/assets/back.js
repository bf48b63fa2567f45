// Returns to a refused form through the browser's history, which keeps what the user has entered. The link also works
// without this script.
document.getElementById('back').addEventListener('click', (event) => {
  event.preventDefault()
  history.back()
})
