"""Describes the action of the same name, which runs on the controller alone."""

DOCUMENTATION = """
module: mesh_ca
short_description: Run `mesh certs` on the controller
options:
  program: { description: The program on the controller., required: true }
  argv: { description: The arguments after `certs`., type: list, required: true }
  stdin: { description: The standard input. }
"""
