import asyncio
import time
from contextlib import suppress

from django.conf import settings
from django.db import DatabaseError, InterfaceError
from openai import AsyncOpenAI

from django_nobroker import task

from .limits import (
    API_RATE,
    BULK_LIMITS,
    BULK_RATE,
    MAX_TOKENS,
    estimate,
    pause_at_429,
    settle,
    spend,
)
from .models import Answer

LANGUAGES = ("French", "German", "Spanish")
STREAM = {"stream": True, "stream_options": {"include_usage": True}}

client = AsyncOpenAI(base_url=settings.LLM_URL, api_key=settings.LLM_KEY, max_retries=0)


async def ask(job, key, prompt, is_chat=False):
    await spend(job, key, estimate(prompt), is_chat)
    async with pause_at_429():
        return await client.chat.completions.create(
            model=settings.LLM_MODEL,
            messages=[{"role": "user", "content": prompt}],
            max_completion_tokens=MAX_TOKENS,
            timeout=120,
            **(STREAM if is_chat else {}),
        )


async def stream(job, key, answer):
    answer.text = ""
    next_save = 0
    async with await ask(job, key, answer.question, is_chat=True) as chunks:
        async for chunk in chunks:
            answer.text += "".join(choice.delta.content or "" for choice in chunk.choices)
            if time.monotonic() >= next_save:
                with suppress(DatabaseError, InterfaceError):
                    await answer.asave(update_fields=["text"])
                next_save = time.monotonic() + 0.25
    settle(key, answer.question, chunk.usage)
    return answer.text


@task(takes_context=True, rate=API_RATE, priority=10)
async def write_answer(context, answer_id, customer):
    answer = await Answer.objects.aget(pk=answer_id)
    job = context.job
    answer.text = await job.aremember("text", stream, job, f"chat:{customer}", answer)
    await answer.asave(update_fields=["text"])


async def translate(job, key, text, language):
    prompt = f"Translate into {language}: {text}"
    completion = await ask(job, key, prompt)
    settle(key, prompt, completion.usage)
    if not completion.choices[0].message.content:
        raise ValueError(f"The {language} translation is empty.")
    return completion.choices[0].message.content


@task(takes_context=True, rate=[API_RATE, BULK_RATE], limit=BULK_LIMITS)
async def translate_answer(context, answer_id, customer):
    job, key = context.job, f"bulk:{customer}"
    answer = await Answer.objects.aget(pk=answer_id)
    calls = [job.aremember(name, translate, job, key, answer.text, name) for name in LANGUAGES]
    answer.translations = dict(zip(LANGUAGES, await asyncio.gather(*calls), strict=True))
    await answer.asave(update_fields=["translations"])
