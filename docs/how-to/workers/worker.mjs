import { copyFile } from "node:fs/promises";

async function post(route, body) {
  const response = await fetch(`${process.env.JOBS_URL}/v1/${route}`, {
    method: "POST",
    headers: { Authorization: `Bearer ${process.env.JOBS_TOKEN}` },
    body: JSON.stringify(body),
  });
  if (!response.ok) throw new Error(await response.text());
  return response.status === 204 ? null : response.json();
}

let stopping = false;
process.on("SIGTERM", () => (stopping = true));

while (!stopping) {
  const job = await post("claim", { queue: "images", lease: 300, wait: 20 });
  if (!job) continue;
  try {
    const { path } = JSON.parse(job.payload);
    await copyFile(path, `${path}.bak`);
  } catch (error) {
    await post(`jobs/${job.id}/fail`, { token: job.token, error: String(error) });
    continue;
  }
  await post(`jobs/${job.id}/ack`, { token: job.token });
}
