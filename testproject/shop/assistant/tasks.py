import asyncio
import time

from django.conf import settings
from openai import AsyncOpenAI

from django_nobroker import task

from .limits import API_RATE, BULK_RATE, pause_at_429, spend
from .models import Answer

LANGUAGES = ("French", "German", "Spanish")
MAX_TOKENS = 500

client = AsyncOpenAI(base_url=settings.LLM_URL, api_key=settings.LLM_KEY, max_retries=0)


async def ask(job, prompt, stream=False):
    await spend(len(prompt) // 4 + MAX_TOKENS)
    async with pause_at_429(job):
        return await client.chat.completions.create(
            model=settings.LLM_MODEL,
            messages=[{"role": "user", "content": prompt}],
            max_completion_tokens=MAX_TOKENS,
            stream=stream,
            timeout=120,
        )


@task(takes_context=True, rate=API_RATE, priority=10)
async def write_answer(context, answer_id):
    answer = await Answer.objects.aget(pk=answer_id)
    answer.text = ""
    next_save = 0
    async with await ask(context.job, answer.question, stream=True) as chunks:
        async for chunk in chunks:
            answer.text += "".join(choice.delta.content or "" for choice in chunk.choices)
            if time.monotonic() >= next_save:
                await answer.asave(update_fields=["text"])
                next_save = time.monotonic() + 0.25
    await answer.asave(update_fields=["text"])


async def translate(job, text, language):
    completion = await ask(job, f"Translate into {language}: {text}")
    if not completion.choices[0].message.content:
        raise ValueError(f"The {language} translation is empty.")
    return completion.choices[0].message.content


@task(takes_context=True, rate=[API_RATE, BULK_RATE])
async def translate_answer(context, answer_id):
    job = context.job
    answer = await Answer.objects.aget(pk=answer_id)
    calls = [job.aremember(name, translate, job, answer.text, name) for name in LANGUAGES]
    answer.translations = dict(zip(LANGUAGES, await asyncio.gather(*calls), strict=True))
    await answer.asave(update_fields=["translations"])
