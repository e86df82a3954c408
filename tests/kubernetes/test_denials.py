"""The cluster's deny list outlasts the pods: proxies save it in their volumes, and an agent in its Secret."""

import base64
import json
import unittest

import installation
from installation import operator
from programs import eventually

AGENT = "kubectl -n mesh-agent exec deployment/mesh-agent --"


class Denials(unittest.TestCase):
    def saved_records(self):
        data = operator.json("kubectl -n mesh-agent get secret mesh-agent -o json")["data"]
        self.assertIn("denials.json", data)
        return json.loads(base64.b64decode(data["denials.json"]))["signed"]

    def test_all_pods_are_replaced_after_a_denial(self):
        installation.agent()
        deny = f"mesh certs deny --dir certs --proxy {installation.address()}"
        operator.run(f"{deny} user:dev-former; {deny} proxy:retired")
        eventually(lambda: self.assertEqual(len(self.saved_records()), 1))

        # Without proxies, the new agent has only its Secret.
        try:
            operator.run("""
                kubectl -n mesh scale statefulset proxy --replicas 0
                kubectl -n mesh wait pods --selector app.kubernetes.io/component=proxy --for delete --timeout 2m
                kubectl -n mesh-agent delete pods --all
            """)
            eventually(lambda: self.assertIn("proxy:retired", operator.run(f"{AGENT} mesh certs deny --list")))
        finally:
            operator.run("""
                kubectl -n mesh scale statefulset proxy --replicas 3
                kubectl -n mesh rollout status statefulset proxy
            """)
        installation.wait_for_agents("prod", 1)
        listed = operator.run("kubectl -n mesh exec proxy-2 -- mesh certs deny --list")
        self.assertRegex(listed, r"(?m)^proxy:retired  # signed ")
        self.assertRegex(listed, r"(?m)^user:dev-former ")
        eventually(lambda: operator.run(f"{AGENT} mesh status --check"))
