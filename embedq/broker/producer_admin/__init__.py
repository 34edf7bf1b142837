"""The part of `Admin` that a producer needs: queues, declarations of jobs and redaction rules.

It is a separate package so that a short script does not import the code of the other operations.
The rules for RPC methods in `embedq.broker.admin` also apply here.

This module imports nothing. Otherwise, a thread that imports the package could deadlock with one
that imports one of its modules.
"""
