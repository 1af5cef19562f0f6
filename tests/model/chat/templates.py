"""Chat templates for tests."""

CHATML = (
    "{% for message in messages %}"
    "{{ '<|im_start|>' + message['role'] + '\\n' + message['content'] + '<|im_end|>\\n' }}"
    "{% endfor %}"
    "{% if add_generation_prompt %}{{ '<|im_start|>assistant\\n' }}{% endif %}"
)
# all that transformers adds to Jinja, and the white space that it trims
ELABORATE = """\
{{ bos_token }}{{ strftime_now('%Y') | length }}{{ pad_token is defined }}{{ tools is none }}
{% set state = namespace(turns=0) %}
{% for message in messages %}
    {% if message.role == 'system' %}{% continue %}{% endif %}
    {% set state.turns = state.turns + 1 %}
    {% generation %}
  [{{ state.turns }}] {{ message.content | trim }} {{ message.thinking }}{{ message.reasoning_content }}
    {% endgeneration %}
    {% if 'tool_calls' in message %}{{ message.tool_calls | tojson(indent=1) }}{% endif %}
    {{- eos_token }}
{% endfor %}
{% if add_generation_prompt %}go{% endif %}
"""
LOOPING = "{% for a in range(99999) %}{% for b in range(99999) %}{% endfor %}{% endfor %}"
GREEDY = "{% set s = namespace(text='ab') %}{% for _ in range(60) %}{% set s.text = s.text + s.text %}{% endfor %}"
