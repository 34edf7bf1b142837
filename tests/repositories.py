"""Run git in the temporary repositories of tests."""

import subprocess


def git(folder, *arguments):
    settings = ("user.name=test", "user.email=test@example.org", "commit.gpgsign=false")
    command = ["git", *(word for each in settings for word in ("-c", each)), *arguments]
    return subprocess.check_output(command, cwd=folder, text=True, timeout=60).strip()
