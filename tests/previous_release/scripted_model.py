"""An OpenAI-compatible API that plays the example studies: ``python scripted_model.py --port PORT``."""

import json
import re
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


def choose_call(prompt):
    if living := re.search(r'"living": \["(\w+)"', prompt):
        return {"tool": "werewolf_choose", "arguments": {"player": living[1]}}
    if prompt.endswith("What do you tell the others?"):
        return {"tool": "meeting_speak", "arguments": {"text": "Ten tons each."}}
    month = int(re.search(r'fishery: \{[^}]*"month": (\d+)', prompt)[1])
    return {"tool": "fishery_ask", "arguments": {"month": month, "tons": 100}}


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        message = {
            "role": "assistant",
            "content": json.dumps({"call": choose_call(request["messages"][-1]["content"])}),
        }
        completion = {
            "id": "1",
            "object": "chat.completion",
            "created": 1,
            "model": request["model"],
            "choices": [{"index": 0, "message": message, "finish_reason": "stop"}],
            "usage": {"prompt_tokens": 449, "completion_tokens": 50, "total_tokens": 499},
        }
        body = json.dumps(completion).encode()
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


if __name__ == "__main__":
    with ThreadingHTTPServer(("127.0.0.1", int(sys.argv[2])), Handler) as server:
        print("listening")
        server.serve_forever()
