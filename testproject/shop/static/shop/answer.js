// Shows the answer as it is written, and reloads the page when its job has ended.
const text = document.getElementById("text");
const state = document.getElementById("state");

async function poll() {
  try {
    const progress = await (await fetch(text.dataset.url)).json();
    if (!progress.is_busy) {
      location.reload();
      return;
    }
    text.textContent = progress.text;
    if (state.textContent !== progress.label) {
      state.textContent = progress.label;
    }
  } catch {
    // The site may be restarting, so keep polling.
  }
  setTimeout(poll, 300);
}

poll();
